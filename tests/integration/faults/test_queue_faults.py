"""No queue message is lost, and none is delivered after its ack, while faults are injected into nodes and consumers.

Five real nodes are killed and paused. 9 producers and 16 consumers run as processes, and the consumers are killed,
paused and restarted all the time. Some messages are cancelled, expire or have a priority. Other workers change the
settings of the queue, and delete and recreate small queues. `make test-all` runs for 15 s, `make faults` for MINUTES
(10). A seed determines the plan of faults. At the end, and every 8 episodes, the nodes have no faults for 18 s, to
measure how soon messages of failed consumers are redelivered. At the end the queue is drained, and the journals of all
workers are checked. A limited, a scheduled and a retained queue run beside it (`queue_rules`).
Half of the consumers use `start_consumer`, and most of those prefetch.
"""

import os
import time
import traceback
from collections.abc import Callable
from typing import Any

import pytest

import gimmal
from gimmal.errors import GimmalError
from gimmal.store.queues.reads import DESCRIBE
from gimmal.testing import ConsistencyViolation, LocalCluster
from tests.integration.faults.checker import check_replicas
from tests.integration.faults.cluster_control import ClusterControl
from tests.integration.faults.nemesis import GIVE_UP_AFTER_S, ClusterFailure, Nemesis
from tests.integration.faults.plan import Kind
from tests.integration.faults.queue_admin import ADMINS
from tests.integration.faults.queue_analysis import KILLED, NODE_KINDS, PAUSED, QueueAnalysis, message_history
from tests.integration.faults.queue_journal import Event
from tests.integration.faults.queue_rules import RULE_QUEUES, RuleQueues
from tests.integration.faults.queue_worker import CONSUMERS, LEASE_S, PRODUCERS, QUEUE, SETTINGS
from tests.integration.faults.test_key_faults import NODES, PARTITIONS, tail
from tests.integration.faults.worker_processes import WorkerProcesses

pytestmark = pytest.mark.alone

REDELIVERED_WITHIN_S = 6.0
DELIVERS_WITHIN_S = 3.0
DRAINED_WITHIN_S = 90.0
QUIET_S = 18.0
QUIET_EVERY_EPISODES = 8
SHORT_PACE = 0.4
LONG_PACE = min(1.0, (os.cpu_count() or 1) / NODES)
"""The full load needs a core for each node. With fewer, the time limits would measure how long nodes wait for one."""
_BEGINS_WITHIN_S = 30.0
_REPORT_EVERY_S = 10.0
_VIOLATIONS_SHOWN_MAX = 10
_HISTORIES_SHOWN_MAX = 3
_PLAN_LINES = 60


@pytest.mark.slow
def test_no_message_is_lost_or_delivered_after_its_ack(
    minutes: float, seed: int, report: Callable[[str], None]
) -> None:
    again = f'make faults SEED={seed} MINUTES={minutes:g} ARGS="-k no_message_is_lost"'
    report(f"\nqueue faults of seed {seed}; to repeat this plan: {again}")
    with LocalCluster(NODES, partitions=PARTITIONS, data_dir=seed % 2 == 0) as cluster:
        found, nemesis = run_faults(cluster, seed, minutes, report)
        if found:
            shown = "\n\n".join(found)
            log = "\n".join(nemesis.log[-_PLAN_LINES:])
            logs = "\n\n".join(f"end of the log of {name}:\n{tail(cluster, name)}" for name in cluster.names)
            pytest.fail(f"{shown}\n\nplan:\n{log}\n\n{logs}\n\nto repeat this plan: {again}", pytrace=False)


def run_faults(
    cluster: ClusterControl, seed: int, minutes: float, report: Callable[[str], None]
) -> tuple[list[str], Nemesis]:
    """Run workers and faults, drain the queue, and return the violations."""
    nemesis = Nemesis(cluster, seed, report, NODE_KINDS)
    workers = WorkerProcesses(cluster.seeds, seed, LONG_PACE if minutes > 1 else SHORT_PACE)
    rules = RuleQueues(cluster)
    found: list[str] = []
    try:
        with cluster.connect(timeout=30.0) as db:
            queue = db.queue(QUEUE, **SETTINGS)
            queue.create_group("default")
            rules.start()
            workers.start()
            if not wait_for(lambda: queue.stats()["completed"] > 0, _BEGINS_WITHIN_S):
                return [f"no message was completed within {_BEGINS_WITHIN_S:g} s", *workers.violations], nemesis
            started_at = time.monotonic()
            try:
                inject_faults(nemesis, queue, rules, started_at + minutes * 60)
                run_without_node_faults(nemesis, rules)
            except ClusterFailure as failure:
                found.append(str(failure))
            found += nemesis.late_recoveries
            found += rules.stop(report)
            workers.end_faults()
            workers.stop_producers()
            faults_s = time.monotonic() - started_at
            found += drain(queue, report)
            workers.stop_consumers()
            found += check_data(queue, workers, nemesis, (started_at, faults_s, minutes), report)
            found += check_queues(db, queue)
            report(f"{workers.text()}\n{nemesis.text()}")
            found += check_replicas(cluster, report)
    except GimmalError:
        found.append(f"the test could not finish: {traceback.format_exc()}")
    finally:
        workers.close()
        rules.close()
    return found + workers.violations[:_VIOLATIONS_SHOWN_MAX], nemesis


def inject_faults(nemesis: Nemesis, queue: gimmal.Queue, rules: RuleQueues, until: float) -> None:
    reported_at = time.monotonic()
    episodes = 0

    def after_episode() -> None:
        nonlocal reported_at, episodes
        episodes += 1
        if not episodes % QUIET_EVERY_EPISODES:
            run_without_node_faults(nemesis, rules)
        if time.monotonic() > reported_at + _REPORT_EVERY_S:
            reported_at = time.monotonic()
            nemesis.note(describe_stats(queue))

    nemesis.inject_faults(until, after_episode)


def run_without_node_faults(nemesis: Nemesis, rules: RuleQueues) -> None:
    """Wait for recovery, and inject no node faults for 18 s."""
    nemesis.wait_until_healthy()
    rules.run_without_faults(QUIET_S)


def describe_stats(queue: gimmal.Queue) -> str:
    try:
        return ", ".join(f"{what} {count:,.0f}" for what, count in queue.stats().items())
    except GimmalError as error:
        return str(error)


def wait_for(condition: Callable[[], bool], within_s: float) -> bool:
    give_up_at = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > give_up_at:
            return False
        time.sleep(0.1)
    return True


def drain(queue: gimmal.Queue, report: Callable[[str], None]) -> list[str]:
    """Wait until the queue is empty. Return a violation if that takes longer than 90 s."""
    began_at = time.monotonic()

    def is_empty() -> bool:
        stats = queue.stats()
        return not (stats["pending"] or stats["delayed"] or stats["in_progress"])

    if not wait_for(is_empty, GIVE_UP_AFTER_S):
        return [f"not drained after {GIVE_UP_AFTER_S:g} s, so waiting messages count as lost: {describe_stats(queue)}"]
    took_s = time.monotonic() - began_at
    text = f"drained {took_s:.1f} s after the last message (at most {DRAINED_WITHIN_S:g} s)"
    report(text)
    return [text] if took_s > DRAINED_WITHIN_S else []


def check_queues(db: gimmal.Client, queue: gimmal.Queue) -> list[str]:
    """Check that all shards have the initial settings again, and that no deleted queue is left."""
    found = []
    stored = settings_of_shards(queue)
    if len(set(stored)) > 1:
        found.append(f"shards have different settings: {stored}")
    queues = {summary.name: summary.settings for summary in db.queues() if summary.name not in RULE_QUEUES}
    changed = {name: value for name, value in queues.get(QUEUE, {}).items() if SETTINGS.get(name, value) != value}
    if changed:
        found.append(f"the queue has other settings than those of the last update: {changed}")
    if list(queues) != [QUEUE]:
        found.append(f"these queues exist, and all but {QUEUE!r} were deleted: {', '.join(queues)}")
    return found


def settings_of_shards(queue: gimmal.Queue) -> list[tuple[int, ...]]:
    """Return the stored settings of each shard."""
    shards, command = queue._shards, (DESCRIBE,)
    replies: list[Any] = queue._client.run(shards.call([(shard, command) for shard in range(SETTINGS["shards"])]), None)
    return [tuple(settings) for settings, _ in replies]


def check_data(
    queue: gimmal.Queue,
    workers: WorkerProcesses,
    nemesis: Nemesis,
    times: tuple[float, float, float],
    report: Callable[[str], None],
) -> list[str]:
    """Check the journals of all workers against the state of the queue, and return the violations."""
    started_at, faults_s, minutes = times
    analysis = QueueAnalysis(workers.started, nemesis.intervals, LEASE_S)
    stats = queue.stats()
    dead = [letter.payload[0] for letter in queue.dead_letters(400 * SETTINGS["shards"])]
    found = analysis.violations[:_VIOLATIONS_SHOWN_MAX]
    result = analysis.ledger.check(dead=dead)
    try:
        result.raise_if_wrong()
    except ConsistencyViolation as error:
        found.append(str(error))
        elements = (
            *(*result.lost, *result.after_ack, *result.after_cancel),
            *(*result.shared, *result.twice, *result.acked_twice),
        )
        found += [message_history(element, workers.started) for element in elements[:_HISTORIES_SHOWN_MAX]]
    else:
        report(f"checked: none of {len(analysis.elements):,} messages is lost, or was delivered after its ack")
    if result.unexplained:
        found.append(f"{len(result.unexplained)} messages were redelivered without a reason")
    settled = stats["completed"] + stats["dead_letter"] + stats["expired"]
    least, most = analysis.settled_range()
    if not least <= settled <= most:
        found.append(f"the queue settled {settled:,} messages, and the journals allow {least:,} to {most:,}: {stats}")
    if len(dead) != stats["dead_letter"]:
        found.append(f"the queue reports {stats['dead_letter']} dead letters, and returns {len(dead)}")
    number, processes = len(analysis.elements), len(workers.started) - len(PRODUCERS) - len(ADMINS)
    report(
        f"{number:,} messages in {faults_s:.0f} s, {number / faults_s:,.0f} a second, by {len(PRODUCERS)} producers "
        f"and {len(CONSUMERS)} consumers ({processes} processes)"
    )
    report(
        f"lost {len(result.lost)}, delivered after an ack {len(result.after_ack)}, shared {len(result.shared)}, "
        f"out of order {len(result.out_of_order)}; acks accepted {analysis.acked:,}, too late {analysis.stale:,}; "
        f"dead letters {len(dead)}"
    )
    report(f"feeds acknowledged {analysis.acked_by_feeds:,} messages, and returned {analysis.returned:,} unstarted")
    if not analysis.acked_by_feeds:
        found.append("no feed has acknowledged a message")
    reasons = ", ".join(f"{reason} {number:,}" for reason, number in analysis.reasons.most_common()) or "none"
    report(f"redelivered {result.redelivered:,} times: {reasons}; unexplained {len(result.unexplained)}")
    cancels = analysis.cancels
    report(
        f"cancelled {cancels[Event.CANCELLED]:,}, not {cancels[Event.NOT_CANCELLED]:,}, unknown "
        f"{cancels[Event.CANCEL_OPEN]:,}; expired {stats['expired']:,}; grants with several priorities "
        f"{analysis.options.mixed:,}"
    )
    ends = ", ".join(f"{end} {number}" for end, number in analysis.recreated.most_common()) or "none"
    report(f"queues deleted {analysis.recreated.total()} times while a consume waited, which ended with: {ends}")
    errors = ", ".join(f"{kind} {number}" for kind, number in analysis.errors.most_common()) or "none"
    report(f"errors: {errors}")
    found += measure(analysis, nemesis, started_at, is_strict=minutes > 1, report=report)
    return found


def measure(
    analysis: QueueAnalysis, nemesis: Nemesis, started_at: float, *, is_strict: bool, report: Callable[[str], None]
) -> list[str]:
    """Report redelivery times and gaps. Return those that exceed their limits, if `is_strict`."""
    found = []
    lines = [f"time until a message of a failed consumer was redelivered (at most {REDELIVERED_WITHIN_S:g} s)"]
    for what in (KILLED, PAUSED):
        shown = []
        for is_alone in (True, False):
            longest = analysis.longest_redelivery(what, is_alone=is_alone)
            shown.append(f"{longest.seconds:5.2f} s" if longest is not None else "   none")
            if is_alone and longest is not None and longest.seconds > REDELIVERED_WITHIN_S:
                at_s = longest.from_at - started_at
                found.append(
                    f"a message of {longest.worker} was redelivered only {longest.seconds:.2f} s after {at_s:.1f} s"
                )
        count = sum(found.what == what for found in analysis.redeliveries)
        lines.append(f"  {what:<28} {shown[0]} without node faults nearby, {shown[1]} of all {count:,}")
    report("\n".join(lines))
    report(analysis.gaps.text(nemesis.intervals, started_at) + f"\n  kill -9 alone: at most {DELIVERS_WITHIN_S:g} s")
    longest_s = analysis.gaps.longest_s(Kind.KILL, nemesis.intervals, is_alone=True)
    if longest_s > DELIVERS_WITHIN_S:
        gap = analysis.gaps.longest_alone(Kind.KILL, nemesis.intervals, started_at)
        found.append(f"after a node was killed, a shard delivered no message for {gap}")
    return found if is_strict else []
