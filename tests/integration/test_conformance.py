"""The effect of each public call outlives two restarts of all nodes, a join, and a backup with its restore.

Each scenario has a partition of its own, with the same keys and the same queue. Its call is the last write of a new
client, so the write session keeps the reply. The scenario runs with the client for threads and the one for asyncio.
The join is between the restarts. After the first one, leaders no longer have the entries, so they send snapshots. The
new node loads each on its own, so a snapshot that cannot be loaded names its call. In the second restart, that
snapshot would make the whole log of a node unreadable.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

import pytest

import gimmal
from gimmal import Client, Message
from gimmal.backup.restore import restore_backup
from gimmal.backup.writing import back_up
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster
from tests.integration.scenarios import (
    ANY_RESULT,
    GROUPS,
    HOUR_S,
    KEYS,
    PARTITIONS,
    SCENARIOS,
    SETTINGS,
    TIMEOUT_S,
    Blocking,
    Cache,
    Caller,
    Expiring,
    Group,
    Scenario,
    until,
)

pytestmark = pytest.mark.quick
EXEMPT = {
    **dict.fromkeys(("Client.close", "Client.__enter__", "Client.__exit__"), "ends the client of each scenario"),
    **dict.fromkeys(("Client.cluster", "Client.ping"), "reads the cluster table, not the state of a partition"),
    "Client.counters": "sends nothing",
    "Consumer.__enter__": "sends nothing",
    "Consumer.__exit__": "is `stop`",
}
PROTOCOLS = ("enter", "exit", "iter", "next", "len", "contains", "getitem", "setitem", "delitem", "call")
"""Special methods that are public calls. Their forms for asyncio have the same scenarios."""


def public_methods(kind: type) -> Iterator[str]:
    """Yield the names of the public methods of a class, as the class for threads has them."""
    special = {f"__{form}{name}__": f"__{name}__" for name in PROTOCOLS for form in ("", "a")}
    for name, _ in inspect.getmembers(kind, inspect.isroutine):
        if name in special or not name.startswith("_"):
            yield f"{kind.__name__.removeprefix('Async')}.{special.get(name, name)}"


def test_each_public_method_has_a_scenario() -> None:
    names = "Client", "Queue", "Consumer", "Lock", "Subscription", "Transaction", "CachedFunction"
    kinds = [Message, *(getattr(gimmal, form + name) for name in names for form in ("", "Async"))]
    public = {method for kind in kinds for method in public_methods(kind)}
    covered = {method for scenario in SCENARIOS for method in scenario.name.partition(":")[0].split(", ")}
    assert not (missing := sorted(public - covered - EXEMPT.keys())), f"add a scenario, or a reason, for {missing}"
    assert not (unknown := sorted(covered - public)), f"scenarios name methods that do not exist: {unknown}"


class Case(NamedTuple):
    """A scenario with one of the clients. Both cases of a scenario are in the same partition."""

    scenario: Scenario
    is_async: bool
    partition: int
    prefix: str

    def __str__(self) -> str:
        return self.scenario.name + (" (asyncio)" if self.is_async else "")


def make_cases() -> list[Case]:
    assert len(SCENARIOS) <= PARTITIONS
    cases = []
    for partition, scenario in enumerate(SCENARIOS):
        tag = next(tag for tag in count() if partition_of(key_slot(b"%d" % tag), PARTITIONS) == partition)
        cases.append(Case(scenario, False, partition, f"{{{tag}}}sync:"))
        cases.append(Case(scenario, True, partition, f"{{{tag}}}async:"))
    return cases


@contextmanager
def naming(case: Case, event: str) -> Iterator[None]:
    """Add the call and the event to an error."""
    try:
        yield
    except Exception as error:
        error.add_note(f"in the scenario of {case}, after {event}")
        raise


def in_parallel(work: Callable[[Case], object], cases: list[Case], event: str) -> None:
    """Do the work for all cases in threads: it mostly waits for replies."""

    def named(case: Case) -> None:
        with naming(case, event):
            work(case)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(named, cases))


def prepare(db: Client, prefix: str) -> None:
    """Create `KEYS`, and a queue with `SETTINGS` and `GROUPS`."""
    db.set(prefix + "a", 1)
    db.set(prefix + "b", 2, ttl=HOUR_S)
    queue = db.queue(prefix, **SETTINGS)
    for group in GROUPS:
        queue.create_group(group)
    queue.produce_many(list("dxy"))
    message = queue.consume(timeout=TIMEOUT_S)
    assert message is not None
    queue.nack(message, requeue=False)


def run(case: Case, cluster: LocalCluster, runner: asyncio.Runner, open_clients: ExitStack) -> None:
    """Make the call with a new client, and check its result."""

    async def connect() -> Blocking:
        return Blocking(await cluster.connect_async(timeout=TIMEOUT_S), runner)

    with ExitStack() as stack:
        db = runner.run(connect()) if case.is_async else cluster.connect(timeout=TIMEOUT_S)
        stack.callback(db.close)
        caller = Caller(db, case.prefix)
        try:
            result = case.scenario.call(caller)
        except gimmal.CommandError as refusal:
            result = type(refusal)
        assert case.scenario.result in (ANY_RESULT, result)
        if caller.holds_messages:
            open_clients.push(stack.pop_all())


def expected(scenario: Scenario) -> tuple[dict[str, object], dict[str, Group], dict[str, object] | None]:
    """Return the keys, the groups and the settings after a call."""
    keys = {name: value for name, value in {**KEYS, **scenario.keys}.items() if value is not None}
    groups = {name: group for name, group in {**GROUPS, **scenario.groups}.items() if group is not None}
    return keys, groups, None if scenario.settings is None else {**SETTINGS, **scenario.settings}


def counts_of(stats: Mapping[str, int]) -> tuple[int, ...]:
    """Return the counts of a group, in the order of `Group`."""
    return stats["pending"] + stats["in_progress"], stats["delayed"], stats["completed"], stats["dead_letter"]


def contents_of(db: Client, key: str) -> object:
    """Return the members of a collection."""
    kind = db.type(key)
    if kind == "list":
        return db.lrange(key, 0, -1)
    if kind == "zset":
        return db.zrange(key, 0, -1, withscores=True)
    return db.hgetall(key) if kind == "hash" else db.smembers(key)


def check_state(db: Client, cases: list[Case], event: str) -> dict[str, int]:
    """Compare the keys and queues with the expected ones, by reads only. Return the version of each key."""
    stored, summaries = set(db.scan()), {summary.name: summary for summary in db.queues()}
    versions = {}

    def check(case: Case) -> None:
        keys, groups, settings = expected(case.scenario)
        found = {}
        for key in (key for key in stored if case.prefix in unquote(key)):  # `cached` escapes the colon
            name = unquote(key).replace(case.prefix, "").partition(":")[0]
            (value, versions[key]), ttl = next(db.watch(key)), db.ttl(key)
            value = contents_of(db, key) if value is None else value
            value = "held" if name == "lock" else value
            found[name] = value if ttl < 0 else Expiring(value, round(ttl / HOUR_S))
            found[name] = Cache(found[name]) if db.is_cache(key) else found[name]
        assert found == keys
        summary = summaries.get(case.prefix)
        assert (summary and {name: summary.settings[name] for name in settings or ()}) == settings
        assert summary is None or db.queue(case.prefix).schedules() == case.scenario.schedules
        assert all(stats["paused"] == case.scenario.is_paused for stats in (summary.groups if summary else {}).values())
        assert {name: counts_of(stats) for name, stats in (summary.groups if summary else {}).items()} == {
            name: (len(group.open), group.delayed, group.completed, len(group.dead)) for name, group in groups.items()
        }

    in_parallel(check, cases, event)
    return versions


def check_payloads(db: Client, case: Case) -> None:
    """Consume all messages, and compare them and the dead letters with the expected ones."""
    queue, (_, groups, _) = db.queue(case.prefix), expected(case.scenario)
    if case.scenario.is_paused:
        assert queue.consume(timeout=0) is None
        queue.resume()
    for name, group in groups.items():
        messages = queue.consume_many(10, timeout=TIMEOUT_S if group.open else 0, group=name)
        assert "".join(sorted(message.payload for message in messages)) == group.open
        assert "".join(letter.payload for letter in queue.dead_letters(group=name)) == group.dead


def check_replicas(cluster: LocalCluster, db: Client, cases: list[Case], event: str) -> None:
    """Check that each node has an in-sync replica of each partition, and that the replicas have equal digests."""

    def calls_in(partitions: set[int]) -> list[object]:
        names = {case.partition: case.scenario.name for case in cases}
        return [names.get(partition, partition) for partition in sorted(partitions)]

    def under_replicated() -> set[int]:
        rows = enumerate(db.cluster().partitions)
        return {number for number, row in rows if not row.leader or set(row.in_sync) != set(cluster.names)}

    until(lambda: not under_replicated())
    assert not (calls := calls_in(under_replicated())), f"after {event}, replicas are missing for {calls}"
    until(lambda: not cluster.compare_replicas(TIMEOUT_S).unsettled)
    report = cluster.compare_replicas(TIMEOUT_S)
    assert report.is_good, f"after {event}, replicas differ for {calls_in({*report.differing, *report.unsettled})}"


def restart_all(cluster: LocalCluster) -> None:
    cluster.kill(*cluster.names)
    for name in cluster.names:
        cluster.start(name)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_call_outlives_two_restarts_a_join_and_a_restore(tmp_path: Path) -> None:
    cases = make_cases()
    # Two nodes for three replicas: the node that joins gets a replica of every partition.
    with (
        LocalCluster(2, partitions=PARTITIONS, replicas=3, data_dir=True) as cluster,
        asyncio.Runner() as runner,
        ExitStack() as open_clients,
    ):
        with cluster.connect(timeout=TIMEOUT_S) as db:
            in_parallel(lambda case: prepare(db, case.prefix), cases, "the start")
            for case in cases:
                with naming(case, "the start"):
                    run(case, cluster, runner, open_clients)
            # A log stores its commit index with the next entry. So the calls get into the snapshots of a restart only
            # if other writes follow them.
            for _ in range(2):
                db.delete_many([f"{case.prefix}absent" for case in cases])
            versions = check_state(db, cases, "the call")
        events: dict[str, Callable[[LocalCluster], object]] = {
            "the first restart": restart_all,  # reads the entries of the log, and writes snapshots
            "a join": LocalCluster.add_node,
            "the second restart": restart_all,  # reads the snapshots
        }
        for event, cause in events.items():
            cause(cluster)
            cluster.wait_healthy()
            with cluster.connect(timeout=TIMEOUT_S) as db:
                check_replicas(cluster, db, cases, event)
                assert check_state(db, cases, event) == versions
        with cluster.connect(timeout=TIMEOUT_S) as db:
            back_up(db, tmp_path / "backup", TIMEOUT_S)
    with LocalCluster(1, partitions=16) as cluster, cluster.connect(timeout=TIMEOUT_S) as db:
        restore_backup(db, tmp_path / "backup", TIMEOUT_S)
        assert check_state(db, cases, "a restore") == versions
        in_parallel(lambda case: check_payloads(db, case), cases, "a restore")
