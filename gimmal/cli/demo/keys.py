"""The key-value chapters of `gimmal demo`: placement, expiry, eviction, counters, batches and failover.

Statements about nodes are checked with the counters that the nodes report, not only computed from the cluster table.
"""

import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import pairwise
from typing import Any, Final

from gimmal.cli.demo.report import Report
from gimmal.client.admin.requests import ask_status
from gimmal.client.sync.client import Client
from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster

_TIMEOUT_S: Final = 30.0
_POLL_INTERVAL_S: Final = 0.02
_TTL_S: Final = 2.0
_CLIENTS: Final = 20
_WRITERS: Final = 4
_INCREMENTS_EACH: Final = 100
_BATCH_KEYS: Final = 10_000
_LRU_ENTRIES: Final = 100
_LRU_MORE: Final = 10


class Increments:
    """Increments a counter from several clients, each in its own thread, while the `with` block runs."""

    def __init__(self, cluster: LocalCluster, key: str) -> None:
        self._cluster = cluster
        self._key = key
        self._is_stopping = False
        self._threads = [threading.Thread(target=self._run) for _ in range(_WRITERS)]
        self._acknowledged_at_s: list[float] = []
        self.errors: list[str] = []

    def __enter__(self) -> "Increments":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping = True
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        with self._cluster.connect(timeout=_TIMEOUT_S) as client:
            while not self._is_stopping:
                try:
                    client.incr(self._key)
                except GimmalError as error:
                    self.errors.append(str(error))
                else:
                    self._acknowledged_at_s.append(time.monotonic())

    @property
    def count(self) -> int:
        """The number of acknowledged increments."""
        return len(self._acknowledged_at_s)

    @property
    def longest_pause_s(self) -> float:
        """The longest time between two acknowledgements, in seconds."""
        at_s = sorted(self._acknowledged_at_s)
        return max((later - earlier for earlier, later in pairwise(at_s)), default=0.0)

    def wait_for(self, more: int) -> None:
        """Wait for `more` further acknowledgements, or until there has been none for 30 s."""
        enough, started_at_s = self.count + more, time.monotonic()
        while self.count < enough and time.monotonic() < max([started_at_s, *self._acknowledged_at_s]) + _TIMEOUT_S:
            time.sleep(_POLL_INTERVAL_S)


class KeyDemo:
    """The chapters that share a cluster of three nodes and a client."""

    def __init__(self, report: Report, cluster: LocalCluster, client: Client) -> None:
        self._report = report
        self._cluster = cluster
        self._client = client

    def nodes(self) -> None:
        """Check that the nodes form one cluster with three voters."""
        cluster = self._cluster
        for name, address in cluster.addresses.items():
            self._report.say(f"{name} listens on {address} (process {cluster.pids[name]})")
        count = len(self._client.cluster().partitions)
        self._report.check_becomes(
            "the three nodes form one cluster",
            (list(cluster.names), count),
            lambda: (
                [node.name for node in self._client.cluster().nodes],
                sum(self._counters("partitions_led").values()),
            ),
        )
        status_by_name = {name: _status(cluster, name) for name in cluster.names}
        led = [f"{name} leads {status['partitions_led']}" for name, status in status_by_name.items()]
        self._report.say(f"of {count} partitions, {', '.join(led)}")
        roles = {name: status["meta_role"] for name, status in status_by_name.items()}
        leader = next((name for name, role in roles.items() if role == "leader"), "no node")
        self._report.check(
            f"all three vote in the meta group, which manages the cluster; {leader} leads it",
            ["leader", "voter", "voter"],
            sorted(roles.values()),
        )

    def keys_and_leaders(self) -> None:
        """Set and get keys, and check which nodes have them."""
        say, check, check_becomes = self._report.say, self._report.check, self._report.check_becomes
        values: dict[str, Any] = {
            "greeting": "hello",
            "answer": 42,
            "city": {"name": "Paris", "rivers": ["Seine"]},
            "{ada}:name": "Ada",
            "{ada}:cart": [b"\x00\x01", None, 1.5],
        }
        for key, value in values.items():
            before = self._counters("entries")
            self._client.set(key, value)
            say(f"set {key!r} = {value!r}")
            check(f"get returns it from its leader, {self._cluster.leader_of(key)}", value, self._client.get(key))
            check_becomes(
                "each of the three nodes has a replica",
                dict.fromkeys(self._cluster.names, 1),
                partial(self._growth_since, before),
            )
        leaders = {key: self._cluster.leader_of(key) for key in values}
        check("keys with the same {tag} have the same leader", leaders["{ada}:name"], leaders["{ada}:cart"])
        absent = (self._client.get("nothing"), self._client.exists("nothing"))
        check("a key that was never set does not exist", (None, False), absent)

    def time_to_live(self) -> None:
        """Let keys expire: one that the client reads, and eight that no client reads."""
        say, check_becomes, client = self._report.say, self._report.check_becomes, self._client
        entries_before, expired_before = self._counters("entries"), self._counters("expired")
        keys = [f"session:{number}" for number in range(9)]
        watched, *unread = keys
        for key in (*unread, watched):
            client.set(key, "a session", ttl=_TTL_S)
        left = client.ttl(watched)
        say(f"set 9 sessions with a time to live of {_TTL_S:g} s; {self._cluster.leader_of(watched)} leads {watched!r}")
        self._report.check(f"the remaining time is above 0 and at most {_TTL_S:g} s", True, 0 < left <= _TTL_S)
        say_below_s = left
        while left > 0:
            if left <= say_below_s:
                say(f"{watched!r} expires in {left:.2f} s")
                say_below_s = left - _TTL_S / 4
            time.sleep(_POLL_INTERVAL_S)
            left = client.ttl(watched)
        self._report.check(f"{watched!r} has expired", (-2.0, None), (left, client.get(watched)))
        # No client reads the other keys, so the nodes must expire them without a request.
        check_becomes(
            f"the nodes expired the {len(unread)} other sessions, which no client read",
            dict(sorted(Counter(map(self._cluster.leader_of, keys)).items())),
            lambda: _growth(expired_before, self._counters("expired")),
        )
        check_becomes(
            "no replica of a session is left",
            entries_before,
            lambda: self._counters("entries"),
        )

    def counter(self) -> None:
        """Increment one counter from 20 clients at once."""
        totals: list[int] = []
        leader = self._cluster.leader_of("visits")
        self._report.say(f"{_CLIENTS} clients increment 'visits' {_INCREMENTS_EACH} times each; {leader} leads it")
        started_at_s = time.monotonic()

        def increment() -> None:
            with self._cluster.connect(timeout=_TIMEOUT_S) as client:
                all_connected.wait(_TIMEOUT_S)
                totals.extend([client.incr("visits") for _ in range(_INCREMENTS_EACH)])

        all_connected = threading.Barrier(_CLIENTS)
        _run_in_threads([increment] * _CLIENTS)
        total = _CLIENTS * _INCREMENTS_EACH
        self._report.say(f"{total:,} increments took {time.monotonic() - started_at_s:.2f} s, including connecting")
        self._report.check(f"the counter is exactly {total:,}", total, self._client.get("visits"))
        self._report.check(
            f"each number from 1 to {total:,} was returned once", list(range(1, total + 1)), sorted(totals)
        )

    def batch(self) -> None:
        """Write and read many keys in one call, and show how they are distributed."""
        say, check, client = self._report.say, self._report.check, self._client
        batch = {f"item:{number}": f"value {number}" for number in range(_BATCH_KEYS)}
        before = self._counters("entries")
        started_at_s = time.perf_counter()
        count = client.set_many(batch)
        written_at_s = time.perf_counter()
        found = client.get_many(batch)
        read_at_s = time.perf_counter()
        say(f"set_many: {_BATCH_KEYS / (written_at_s - started_at_s):>9,.0f} keys/s")
        say(f"get_many: {_BATCH_KEYS / (read_at_s - written_at_s):>9,.0f} keys/s")
        check(f"get_many returned all {_BATCH_KEYS:,} values", True, count == _BATCH_KEYS and found == batch)
        say("keys per leader:")
        self._report.bars(dict(sorted(Counter(map(self._cluster.leader_of, batch)).items())))
        self._report.check_becomes(
            "each node has a replica of all keys",
            dict.fromkeys(self._cluster.names, _BATCH_KEYS),
            partial(self._growth_since, before),
        )

    def failover(self) -> None:
        """Kill the leader of a counter during increments, and check that none is lost or applied twice."""
        say, check, client, cluster = self._report.say, self._report.check, self._client, self._cluster
        killed = cluster.leader_of("visits")
        before, incarnation = client.get("visits"), _status(cluster, killed)["incarnation"]
        keys = [f"item:{number}" for number in range(_BATCH_KEYS)]
        led_count = sum(cluster.leader_of(key) == killed for key in keys)
        say(f"{killed} leads 'visits' and {led_count:,} of the {_BATCH_KEYS:,} items")
        say(f"kill -9 {killed} while {_WRITERS} clients increment 'visits'")
        with Increments(cluster, "visits") as increments:
            increments.wait_for(_INCREMENTS_EACH)
            cluster.kill(killed)
            increments.wait_for(_INCREMENTS_EACH)
        say(f"longest time without an acknowledged increment: {1000 * increments.longest_pause_s:,.0f} ms")
        check("no increment failed", [], increments.errors)
        check(
            f"the counter grew by {increments.count:,}, the number of acknowledged increments",
            before + increments.count,
            client.get("visits"),
        )
        check(
            f"all {_BATCH_KEYS:,} items have their values",
            True,
            client.get_many(keys) == {key: f"value {key.partition(':')[2]}" for key in keys},
        )
        self._report.check_becomes(
            f"the cluster has declared {killed} down",
            "fenced",
            lambda: {node.name: node.state for node in client.cluster().nodes}[killed],
        )
        self._restart(killed, incarnation)

    def _restart(self, killed: str, incarnation: int) -> None:
        """Restart a node, and check that it has a new incarnation and that its replicas are in sync again."""
        cluster, client = self._cluster, self._client
        self._report.say(f"starting {killed} again, with empty replicas ...")
        cluster.start(killed)
        cluster.wait_healthy()
        after = _status(cluster, killed)["incarnation"]
        self._report.check(
            f"{killed} has rejoined the cluster (incarnation {after}, previously {incarnation})",
            True,
            after > incarnation,
        )
        self._report.check_becomes(
            "every partition has three in-sync replicas again",
            {3},
            lambda: {len(partition.in_sync) for partition in client.cluster().partitions},
        )

    def _growth_since(self, entries_before: dict[str, int]) -> dict[str, int]:
        """Return by how many entries each node has grown."""
        return _growth(entries_before, self._counters("entries"))

    def _counters(self, name: str) -> dict[str, int]:
        """Return a counter of each running node."""
        return {node: _status(self._cluster, node)[name] for node in self._cluster.pids}


def eviction(report: Report, cluster: LocalCluster) -> None:
    """Fill a cluster of one node, which has policy lru and at most 100 entries, and check which keys it evicts."""
    (node,) = cluster.names
    with cluster.connect(timeout=_TIMEOUT_S) as client:
        for number in range(_LRU_ENTRIES):
            client.set(f"page:{number}", number)
        newest = f"page:{_LRU_ENTRIES - 1}"
        report.say(f"set 'page:0' to {newest!r}: the node has reached max_entries={_LRU_ENTRIES}, with policy=lru")
        client.get("page:0")
        report.say(f"get 'page:0', the oldest key, then set {_LRU_MORE} more")
        for number in range(_LRU_ENTRIES, _LRU_ENTRIES + _LRU_MORE):
            client.set(f"page:{number}", number)
        status = _status(cluster, node)
        report.check(
            f"the node has {_LRU_ENTRIES} entries and evicted {_LRU_MORE}",
            (_LRU_ENTRIES, _LRU_MORE),
            (status["entries"], status["evicted"]),
        )
        report.check("it kept 'page:0', which was read recently", 0, client.get("page:0"))
        evicted = [f"page:{number}" for number in range(1, _LRU_MORE + 1)]
        report.check(
            f"it evicted the least recently used keys, {evicted[0]!r} to {evicted[-1]!r}", {}, client.get_many(evicted)
        )
        kept = {f"page:{number}" for number in (0, *range(_LRU_MORE + 1, _LRU_ENTRIES + _LRU_MORE))}
        report.check("it kept all others", kept, set(client.scan()))


def processes_ended(report: Report, pids: Iterable[int]) -> None:
    """Check that the processes of closed clusters have ended."""
    pids = list(pids)
    report.check(f"all {len(pids)} node processes have exited", [], [pid for pid in pids if _exists(pid)])


def _status(cluster: LocalCluster, node: str) -> dict[str, Any]:
    return ask_status(cluster.addresses[node], _TIMEOUT_S)


def _growth(before: dict[str, int], after: dict[str, int]) -> dict[str, int]:
    """Return the differences of counters, sorted by name, without those that are 0."""
    return {name: after[name] - before[name] for name in sorted(after) if after[name] != before[name]}


def _run_in_threads(functions: Iterable[Callable[[], None]]) -> None:
    """Run each function in its own thread; raise the first error of them."""
    errors: list[BaseException] = []

    def run(function: Callable[[], None]) -> None:
        try:
            function()
        except BaseException as error:  # noqa: BLE001 - it is raised again, in the thread that waits
            errors.append(error)

    threads = [threading.Thread(target=run, args=[function]) for function in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True  # a process of another user
    return True
