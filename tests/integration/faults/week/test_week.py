"""One application uses all parts of gimmal, while everything that goes wrong in a bad week happens in 15 minutes.

The other fault tests take one part at a time. This one looks for faults where the parts meet. `application.py` and
`web.py` are a shop, which `production.py` runs, and `warehouse.py` writes its collections. `plan.py` draws the week,
`events.py` makes it happen, and `checks.py` judges it by what the processes have noted in `journal.py`.

`make faults-week` runs only this test.
"""

import math
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest

from gimmal.security import tls
from tests.integration.faults.gauges import leftovers
from tests.integration.faults.week.background import repeating
from tests.integration.faults.week.checks import (
    CALLS,
    Contents,
    checked_reads,
    unsent_mails,
    violations_of_direct_reads,
    violations_of_week,
    violations_of_zones,
)
from tests.integration.faults.week.events import ACTION_BY_KIND
from tests.integration.faults.week.journal import Entry, select
from tests.integration.faults.week.plan import SHORTEST_WEEK_S, WEEK_S, Event, draw_plan
from tests.integration.faults.week.production import LONG_PATIENCE_S, Production, wait_for
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.on_request

COMPARISON_PAUSE_S = 5.0


@pytest.mark.slow
def test_an_application_gets_through_a_bad_week(
    minutes: float, seed: int, report: Callable[[str], None], tmp_path_factory: pytest.TempPathFactory
) -> None:
    weeks = math.ceil(60 * minutes / WEEK_S)  # a longer week would only be a calmer one
    duration_s = max(SHORTEST_WEEK_S, 60 * minutes / weeks)
    for own_seed in range(seed, seed + weeks):
        directory = tmp_path_factory.mktemp("week")
        report(f"\na bad week; to repeat it: make faults-week SEED={own_seed} MINUTES={duration_s / 60:g}")
        with ExitStack() as stack:
            week = Week(Production(stack, directory), report)
            week.run(draw_plan(own_seed, duration_s), duration_s)
            week.check()
            report(week.summary())
        if week.violations:
            pytest.fail("\n".join([*week.violations, f"The journal and the logs are in {directory}"]), pytrace=False)


def _summary_of_jobs(journal: list[Entry], contents: Contents) -> str:
    processes, kills = len({one.process for one in select(journal, "billed")}), len(select(journal, "killed"))
    return (
        f"the long job: {contents.members} steps in {processes} processes, {kills} of them killed\n"
        f"on_dead: {sum(contents.apologies.values())} times for {len(select(journal, 'dead'))} deaths\n"
        f"jobs and steps that read: {len(contents.invoice_by_name):,}"
    )


def _summary_of_reads(journal: list[Entry]) -> str:
    direct, checked = checked_reads(journal)
    if not tls.HAS_PSK:
        return f"checked reads: {checked:,}; READS WERE NOT DIRECT: {tls.NEEDS_PSK}"
    late = {one.name: one.detail for one in select(journal, "late direct reads")}
    return f"checked reads: {checked:,}, of which {direct:,} were direct; direct reads after the last event: {late}"


def _summary_of_held_messages(journal: list[Entry]) -> str:
    leaders = Counter(one.detail for one in select(journal, "leader of held"))
    return f"messages of the quiet consumer, by their last leader: {dict(sorted(leaders.items()))}"


class Week:
    """Runs each event in a thread, and collects all violations, because another run takes long."""

    def __init__(self, production: Production, report: Callable[[str], None]) -> None:
        self._production = production
        self._report = report
        self._reporting = threading.Lock()
        self._started_s = time.monotonic()
        self._happened: list[Event] = []
        self.violations: list[str] = []

    def run(self, plan: list[Event], duration_s: float) -> None:
        threads: dict[Event, threading.Thread] = {}
        for event in plan:
            after = [thread for earlier, thread in threads.items() if event.excludes(earlier)]
            threads[event] = threading.Thread(target=self._carry_out, args=(event, after), daemon=True)
            threads[event].start()
        with self._checking("watching the week"), repeating(self._production.compare_replicas, COMPARISON_PAUSE_S):
            while time.monotonic() < self._started_s + duration_s or len(self._happened) < len(plan):
                self._production.observe()
                time.sleep(2)

    def _carry_out(self, event: Event, after: list[threading.Thread]) -> None:
        time.sleep(event.start_s)
        for thread in after:
            thread.join()
        start_s = time.monotonic()
        self._say(f"begins: {event}")
        with self._checking(str(event)):
            ACTION_BY_KIND[event.kind](self._production, event)
        self._say(f"  over: {event}")
        self._happened.append(event._replace(start_s=start_s, end_s=time.monotonic()))

    def check(self) -> None:
        production, cluster, db = self._production, self._production.cluster, self._production.db
        if tls.HAS_PSK:
            with self._checking("the direct reads"):
                cluster.wait_healthy(LONG_PATIENCE_S)
                production.observe_late_direct_reads()
                self.violations += violations_of_direct_reads(production.journal.read(), cluster.names)
        with self._checking("the last jobs"):
            production.stop_webs()
            production.let_the_long_job_end()
            wait_for(lambda: not production.backlog() and not unsent_mails(production.journal.read()), "all have run")
        with self._checking("stopping the shop"):
            production.stop_shop()
        with self._checking("the last moves"):
            cluster.wait_healthy()
            cluster.wait_balanced(LONG_PATIENCE_S)
        with self._checking("the zones"):
            with suppress(AssertionError):  # a zone that has flapped waits for its vote, for up to 300 s
                wait_for(lambda: not violations_of_zones(production.layout()), "any zone may fail")
            self.violations += violations_of_zones(production.layout())
        with self._checking("the quiet consumer"):
            production.finish_the_quiet_consumer()
        with self._checking("reading the data"):
            journal = production.journal.read()
            contents = production.contents(journal)
            self.violations += violations_of_week(journal, self._happened, contents)
            self._report(_summary_of_jobs(journal, contents))
        with self._checking("the replicas"):
            replicas = cluster.compare_replicas(PATIENCE_S)
            assert replicas.is_good, replicas
        with self._checking("deleting all data"):
            for queue in db.queues():
                db.queue(queue.name).delete()
            db.delete_prefix("")
            assert not leftovers(cluster), "nodes still count something"
        self.violations += [
            f"{node} has logged a traceback" for node in cluster.names if "Traceback" in cluster.logs(node)
        ]

    def summary(self) -> str:
        journal, events = self._production.journal.read(), self._happened
        lines = [f"{len(events)} events, of which {sum(any(map(one.overlaps, events)) for one in events)} overlapped"]
        for kind in (*CALLS, "rendered", "schedule", "heard", "bank", "group failed", "compared", "shelf read"):
            counts = Counter(one.detail for one in select(journal, kind))
            lines.append(f"{kind}: {', '.join(f'{count:,} {detail}' for detail, count in counts.most_common())}")
        lines += [_summary_of_reads(journal), _summary_of_held_messages(journal)]
        lines.append(f"subscribers of the news: {len(select(journal, 'subscribed'))}")
        lines.append(f"numbered writes in each backup: {[one.detail for one in select(journal, 'restored in order')]}")
        lines.append(f"alerts: {', '.join(sorted({one.name for one in select(journal, 'alert')}))}")
        lines.append(f"largest node: {max(one.detail for one in select(journal, 'resident MiB')):.0f} MiB")
        return "\n".join(lines)

    @contextmanager
    def _checking(self, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - it fails the test at the end
            traceback.print_exc()
            self.violations.append(f"{what}: {error!r}")
            self._say(f"FAILED: {what}: {error!r}")

    def _say(self, text: str) -> None:
        self._production.journal.add("week", text)
        with self._reporting:
            self._report(f"{time.strftime('%X')} {time.monotonic() - self._started_s:5.0f} s  {text}")
