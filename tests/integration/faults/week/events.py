"""What goes wrong during the week, and what the operator does about it.

Each event waits for the proof that it has happened, and fails without it. The operator repairs nothing before its
alert has fired.
"""

import itertools
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gimmal.admin.readiness import why_not_ready
from tests.integration.faults.gauges import status_of
from tests.integration.faults.week import plan
from tests.integration.faults.week.application import BANK_DECLINES, BANK_IS_DOWN, CRAWLER, SALE
from tests.integration.faults.week.background import repeating
from tests.integration.faults.week.checks import (
    violations_of_backup,
    violations_of_order,
    violations_of_restore,
    violations_of_shelves,
)
from tests.integration.faults.week.journal import FULL, OK, select
from tests.integration.faults.week.plan import Event, Kind
from tests.integration.faults.week.production import NEWSLETTERS, Production, Site, result_of, wait_for
from tests.integration.faults.week.visitors import COUNTERS_IN_BACKUP, visiting
from tests.integration.waiting import PATIENCE_S

BANK_OUTAGE_S = 45.0
COUPONS = 8_000
"""They take about a sixth of a node's memory, which must fire no alert."""
COUPON_TTL_S = 20.0
EXPIRY_TOLERANCE_S = 1.0  # between the clock of the cluster and that of this process
NUMBERED_WRITE_EVERY_S = 0.01
SLOW_SYNC_S = 0.1
SUPERVISOR_DELAY_S = 10.0
USUAL_BACKLOG_MAX = 100


def fill_the_cache(production: Production, _event: Event) -> None:
    """A crawler asks for new pages until one from its start is evicted. All earlier sessions are older than that."""
    production.db.set("{first-page}", "", cache=True)
    with production.during(CRAWLER):
        wait_for(lambda: not production.db.count("{first-page}"), "the page is evicted")  # a read would keep it


def let_keys_expire_together(production: Production, _event: Event) -> None:
    """A campaign issues coupons with one time to live. No client writes them again, so the nodes must remove them."""
    db, prefix = production.db, "coupon:"
    entries_before = production.largest_entry_count()
    began_s = time.monotonic()
    coupons = {f"{prefix}{number}": "" for number in range(COUPONS)}
    wait_for(lambda: db.set_many(coupons, ttl=COUPON_TTL_S), "the coupons are written")
    gone_s = time.monotonic() + COUPON_TTL_S + EXPIRY_TOLERANCE_S
    while True:
        asked_s = time.monotonic()
        count = result_of(lambda: db.count(prefix), "the coupons are counted")
        if time.monotonic() < began_s + COUPON_TTL_S - EXPIRY_TOLERANCE_S:
            assert count == COUPONS, f"only {count} coupons are left before their expiry"
        if not count:
            break
        assert asked_s < gone_s, f"{count} coupons are left after their expiry"
        time.sleep(2)
    # Meanwhile the shop adds far fewer keys than that.
    wait_for(lambda: production.largest_entry_count() < entries_before + COUPONS // 2, "the nodes have removed them")


def send_the_workers_away(production: Production, event: Event) -> None:
    try:
        production.stop_workers()
        with production.during(SALE):
            production.wait_for_next("order", FULL)
        production.wait_for_alerts(event.kind.alerts, event.node)
    finally:
        production.start_workers()
    wait_for(lambda: production.backlog() < USUAL_BACKLOG_MAX, "the workers have caught up")


def fail_the_bank(production: Production, event: Event) -> None:
    """Retries get over the outage. But then the bank declines good orders, and dead letters need a person."""
    with production.during(BANK_IS_DOWN):
        time.sleep(BANK_OUTAGE_S)
        production.wait_for_next("bank", "down", count=10)
    try:
        assert not production.db.queue("shop.charge").stats()["dead_letter"], "the outage has used up all retries"
        with production.during(BANK_DECLINES):
            production.wait_for_next("bank", "declined", count=3)
        production.wait_for_alerts(event.kind.alerts, event.node)
    finally:
        production.retry_dead_charges()


def deploy(production: Production, _event: Event) -> None:
    production.deploy()
    production.wait_for_next("charged", production.version)


def kill_a_worker(production: Production, _event: Event) -> None:
    """If the workers are away, this hits them when they have just begun with the backlog."""
    wait_for(production.kill_the_long_job, "a kill has hit the long job")
    production.wait_for_next("billed", OK)


def slow_down_a_disk(production: Production, event: Event) -> None:
    node, cluster = str(event.node), production.cluster
    cluster.slow_disk(node, SLOW_SYNC_S)
    try:
        production.wait_for_alerts(event.kind.alerts, node)
    finally:
        cluster.heal()
    wait_for(lambda: not status_of(cluster, node)["slow"], f"{node} counts as well again")
    _wait_for_replicas(production, node)


def restart_all_nodes(production: Production, _event: Event) -> None:
    for node in production.cluster.names:
        wait_for(production.is_in_sync, f"{node} may be stopped")
        production.cluster.stop(node)
        production.cluster.start(node)
        _wait_for_replicas(production, node)


def add_a_node(production: Production, _event: Event) -> None:
    node = production.add_node()
    wait_for(lambda: status_of(production.cluster, node)["partitions_led"], f"{node} leads partitions")
    _wait_for_replicas(production, node)


def kill_a_node(production: Production, event: Event) -> None:
    """A supervisor starts the node again. If the event has an alert, only the operator does."""
    node = str(event.node)
    production.cluster.kill(node)
    try:
        wait_for(
            lambda: all(row.leader not in (node, None) for row in production.db.cluster().partitions),
            f"other nodes lead the partitions of {node}",
        )
        time.sleep(SUPERVISOR_DELAY_S)
        production.wait_for_alerts(event.kind.alerts, node)
    finally:
        production.cluster.start(node)
    _wait_for_replicas(production, node)


def restore_a_backup_elsewhere(production: Production, _event: Event) -> None:
    """The other site has its own data, and a worker and visitors that run throughout the restore.

    That worker finishes the restored jobs, so each earlier order takes effect once there too.
    """
    directory = Path(tempfile.mkdtemp(prefix="elsewhere-", dir=production.directory))
    file = directory / "backup.gimmal"
    prefix = f"{directory.name}:"
    wait_for(lambda: production.db.set_many(COUNTERS_IN_BACKUP), "the counters of the visitors are written")
    with production.retrying:  # so each death is either in the journal, or a dead letter in the backup
        before, began_s = production.journal.read(), time.monotonic()
        with _numbered_writes(production, prefix):
            production.run("backup", str(file))
        after = production.journal.read()
    wait_for(lambda: production.db.delete_prefix(prefix) >= 0, "the numbered keys are deleted")
    with ExitStack() as stack:
        elsewhere = Site(stack, directory)
        violations = _restore_under_clients(elsewhere, file, production.version)
        wait_for(lambda: elsewhere.refuses_clients_of(production), "a client that names its cluster refuses the copy")
        before += select(elsewhere.journal.read(), "dead")
        elsewhere.run_jobs_of_rq(NEWSLETTERS)
        assert select(elsewhere.journal.read(), "mailed"), "RQ has lost a job"
        restored = elsewhere.contents(before)
        violations += violations_of_backup(before, restored) + violations_of_shelves(after, restored, began_s)
        numbers = {int(key.removeprefix(prefix)) for key in elsewhere.db.scan(prefix)}
        violations += violations_of_order(numbers)
        production.journal.add("restored in order", prefix, len(numbers))
        replicas = elsewhere.cluster.compare_replicas(PATIENCE_S)
        assert replicas.is_good, replicas
    assert not violations, "; ".join(violations)
    file.unlink()


def _restore_under_clients(site: Site, file: Path, version: int) -> list[str]:
    """Restore a backup, wait until its jobs have run, and return the violations that the visitors have seen."""
    site.let_the_long_job_end()
    with site.worker(version):
        with visiting(site.shop_url) as visits_by_visitor:
            site.run("restore", "--replace", str(file))
        site.retry_dead_charges()
        wait_for(lambda: not site.backlog(), "the restored jobs have run")
    return [violation for visits in visits_by_visitor for violation in violations_of_restore(visits)]


@contextmanager
def _numbered_writes(production: Production, prefix: str) -> Iterator[None]:
    """Write numbered keys during a block, one at a time and across the partitions. Number 0 precedes the block."""
    numbers = itertools.count()

    def write() -> None:
        number = next(numbers)
        wait_for(lambda: production.db.set(f"{prefix}{number}", ""), f"write {number} is confirmed")

    write()
    with repeating(write, NUMBERED_WRITE_EVERY_S):
        yield


def _wait_for_replicas(production: Production, node: str) -> None:
    def has_caught_up() -> bool:
        status = status_of(production.cluster, node)
        return bool(not why_not_ready(status) and status["partitions_held"])

    wait_for(has_caught_up, f"{node} has replicas, and all are in sync")


ACTION_BY_KIND: dict[Kind, Callable[[Production, Event], None]] = {
    plan.CACHE_FILLS: fill_the_cache,
    plan.WORKERS_AWAY: send_the_workers_away,
    plan.BANK_FAILS: fail_the_bank,
    plan.DEPLOYMENT: deploy,
    plan.WORKER_CRASH: kill_a_worker,
    plan.SLOW_DISK: slow_down_a_disk,
    plan.RESTARTS: restart_all_nodes,
    plan.JOIN: add_a_node,
    plan.CRASH: kill_a_node,
    plan.LONG_CRASH: kill_a_node,
    plan.BACKUP: restore_a_backup_elsewhere,
    plan.EXPIRY: let_keys_expire_together,
}
