"""The key-value chapters of `gimmal demo`: placement, expiry, eviction, counters, batches and failover.

Statements about nodes are checked with the counters that the nodes report, not only computed from the cluster table.
"""

import os
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from typing import Any, Final

from gimmal.admin.requests import ask_status
from gimmal.cli.demo.load import TIMEOUT_S, Load
from gimmal.cli.demo.report import Report
from gimmal.client.sync.client import Client
from gimmal.testing import LocalCluster

_POLL_INTERVAL_S: Final = 0.02
_TTL_S: Final = 2.0
_CLIENTS: Final = 20
_WRITERS: Final = 4
_INCREMENTS_EACH: Final = 100
_BATCH_KEYS: Final = 10_000
_LRU_ENTRIES: Final = 100
_LRU_MORE: Final = 10


class Increments(Load):
    """Increments the counter 'visits' from several clients."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(cluster, clients=_WRITERS)
        self._confirmed_at_s: list[float] = []

    def step(self, client: Client) -> None:
        client.incr("visits")
        self._confirmed_at_s.append(time.monotonic())

    @property
    def count(self) -> int:
        """The number of confirmed increments."""
        return len(self._confirmed_at_s)

    @property
    def longest_pause_s(self) -> float:
        """The longest time between two confirmations, in seconds."""
        at_s = sorted(self._confirmed_at_s)
        return max((later - earlier for earlier, later in pairwise(at_s)), default=0.0)

    def wait_for(self, more: int) -> None:
        """Wait for `more` further confirmations, or until there has been none for 30 s."""
        enough, started_at_s = self.count + more, time.monotonic()
        while self.count < enough and time.monotonic() < max([started_at_s, *self._confirmed_at_s]) + TIMEOUT_S:
            time.sleep(_POLL_INTERVAL_S)


def nodes(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Check that the nodes form one cluster with three voters."""
    for name, address in cluster.addresses.items():
        report.say(f"{name} listens on {address} (process {cluster.pids[name]})")
    count = len(client.cluster().partitions)
    report.check_becomes(
        "the three nodes form one cluster",
        (list(cluster.names), count),
        lambda: (
            [node.name for node in client.cluster().nodes],
            sum(_counters(cluster, "partitions_led").values()),
        ),
    )
    status_by_name = {name: _status(cluster, name) for name in cluster.names}
    led = [f"{name} leads {status['partitions_led']}" for name, status in status_by_name.items()]
    report.say(f"of {count} partitions, {', '.join(led)}")
    roles = {name: status["meta_role"] for name, status in status_by_name.items()}
    leader = next((name for name, role in roles.items() if role == "leader"), "no node")
    report.check(
        f"all three vote in the meta group, which manages the cluster; {leader} leads it",
        ["leader", "voter", "voter"],
        sorted(roles.values()),
    )


def keys_and_leaders(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Set and get keys, and check which nodes have them."""
    values: dict[str, Any] = {
        "greeting": "hello",
        "answer": 42,
        "city": {"name": "Paris", "rivers": ["Seine"]},
        "{ada}:name": "Ada",
        "{ada}:cart": [b"\x00\x01", None, 1.5],
    }
    for key, value in values.items():
        before = _counters(cluster, "entries")
        client.set(key, value)
        report.say(f"set {key!r} = {value!r}")
        report.check(f"get returns it from its leader, {cluster.leader_of(key)}", value, client.get(key))
        report.check_becomes(
            "each of the three nodes has a replica",
            dict.fromkeys(cluster.names, 1),
            partial(_growth_since, cluster, before),
        )
    leaders = {key: cluster.leader_of(key) for key in values}
    report.check("keys with the same {tag} have the same leader", leaders["{ada}:name"], leaders["{ada}:cart"])
    absent = (client.get("nothing"), client.exists("nothing"))
    report.check("a key that was never set does not exist", (None, False), absent)


def time_to_live(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Let keys expire: one that the client reads, and eight that no client reads."""
    entries_before, expired_before = _counters(cluster, "entries"), _counters(cluster, "expired")
    keys = [f"session:{number}" for number in range(9)]
    watched, *unread = keys
    for key in (*unread, watched):
        client.set(key, "a session", ttl=_TTL_S)
    left = client.ttl(watched)
    report.say(f"set 9 sessions with a time to live of {_TTL_S:g} s; {cluster.leader_of(watched)} leads {watched!r}")
    report.check(f"the remaining time is above 0 and at most {_TTL_S:g} s", True, 0 < left <= _TTL_S)
    say_below_s = left
    while left > 0:
        if left <= say_below_s:
            report.say(f"{watched!r} expires in {left:.2f} s")
            say_below_s = left - _TTL_S / 4
        time.sleep(_POLL_INTERVAL_S)
        left = client.ttl(watched)
    report.check(f"{watched!r} has expired", (-2.0, None), (left, client.get(watched)))
    # No client reads the other keys, so the nodes must expire them without a request.
    report.check_becomes(
        f"the nodes expired the {len(unread)} other sessions, which no client read",
        dict(sorted(Counter(map(cluster.leader_of, keys)).items())),
        lambda: _growth(expired_before, _counters(cluster, "expired")),
    )
    report.check_becomes(
        "no replica of a session is left",
        entries_before,
        lambda: _counters(cluster, "entries"),
    )


def counter(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Increment one counter from 20 clients at once."""
    leader = cluster.leader_of("visits")
    report.say(f"{_CLIENTS} clients increment 'visits' {_INCREMENTS_EACH} times each; {leader} leads it")
    started_at_s = time.monotonic()

    def increment() -> list[int]:
        with cluster.connect(timeout=TIMEOUT_S) as own_client:
            all_connected.wait(TIMEOUT_S)
            return [own_client.incr("visits") for _ in range(_INCREMENTS_EACH)]

    all_connected = threading.Barrier(_CLIENTS)
    with ThreadPoolExecutor(_CLIENTS) as threads:
        runs = [threads.submit(increment) for _ in range(_CLIENTS)]
    totals = [total for run in runs for total in run.result()]
    total = _CLIENTS * _INCREMENTS_EACH
    report.say(f"{total:,} increments took {time.monotonic() - started_at_s:.2f} s, including connecting")
    report.check(f"the counter is exactly {total:,}", total, client.get("visits"))
    report.check(f"each number from 1 to {total:,} was returned once", list(range(1, total + 1)), sorted(totals))


def batch(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Write and read many keys in one call, and show how they are distributed."""
    batch = {f"item:{number}": f"value {number}" for number in range(_BATCH_KEYS)}
    before = _counters(cluster, "entries")
    started_at_s = time.perf_counter()
    count = client.set_many(batch)
    written_at_s = time.perf_counter()
    found = client.get_many(batch)
    read_at_s = time.perf_counter()
    report.say(f"set_many: {_BATCH_KEYS / (written_at_s - started_at_s):>9,.0f} keys/s")
    report.say(f"get_many: {_BATCH_KEYS / (read_at_s - written_at_s):>9,.0f} keys/s")
    report.check(f"get_many returned all {_BATCH_KEYS:,} values", True, count == _BATCH_KEYS and found == batch)
    report.say("keys per leader:")
    report.bars(dict(sorted(Counter(map(cluster.leader_of, batch)).items())))
    report.check_becomes(
        "each node has a replica of all keys",
        dict.fromkeys(cluster.names, _BATCH_KEYS),
        partial(_growth_since, cluster, before),
    )


def failover(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Kill the leader of a counter during increments, and check that none is lost or applied twice."""
    killed = cluster.leader_of("visits")
    before, incarnation = client.get("visits"), _status(cluster, killed)["incarnation"]
    keys = [f"item:{number}" for number in range(_BATCH_KEYS)]
    led_count = sum(cluster.leader_of(key) == killed for key in keys)
    report.say(f"{killed} leads 'visits' and {led_count:,} of the {_BATCH_KEYS:,} items")
    report.say(f"kill -9 {killed} while {_WRITERS} clients increment 'visits'")
    with Increments(cluster) as increments:
        increments.wait_for(_INCREMENTS_EACH)
        cluster.kill(killed)
        increments.wait_for(_INCREMENTS_EACH)
    report.say(f"longest time without a confirmed increment: {1000 * increments.longest_pause_s:,.0f} ms")
    report.check("no increment failed", [], increments.errors)
    report.check(
        f"the counter grew by {increments.count:,}, the number of confirmed increments",
        before + increments.count,
        client.get("visits"),
    )
    report.check(
        f"all {_BATCH_KEYS:,} items have their values",
        True,
        client.get_many(keys) == {key: f"value {key.partition(':')[2]}" for key in keys},
    )
    report.check_becomes(
        f"the cluster has declared {killed} down",
        "fenced",
        lambda: {node.name: node.state for node in client.cluster().nodes}[killed],
    )
    _restart(report, cluster, client, killed, incarnation)


def _restart(report: Report, cluster: LocalCluster, client: Client, killed: str, incarnation: int) -> None:
    """Restart a node, and check that it has a new incarnation and that its replicas are in sync again."""
    report.say(f"starting {killed} again, with empty replicas ...")
    cluster.start(killed)
    cluster.wait_healthy()
    after = _status(cluster, killed)["incarnation"]
    report.check(
        f"{killed} has rejoined the cluster (incarnation {after}, previously {incarnation})",
        True,
        after > incarnation,
    )
    report.check_becomes(
        "every partition has three in-sync replicas again",
        {3},
        lambda: {len(partition.in_sync) for partition in client.cluster().partitions},
    )


def _growth_since(cluster: LocalCluster, entries_before: dict[str, int]) -> dict[str, int]:
    """Return by how many entries each node has grown."""
    return _growth(entries_before, _counters(cluster, "entries"))


def _counters(cluster: LocalCluster, name: str) -> dict[str, int]:
    """Return a counter of each running node."""
    return {node: _status(cluster, node)[name] for node in cluster.pids}


def eviction(report: Report, cluster: LocalCluster) -> None:
    """Fill a cluster of one node, which has policy lru and at most 100 entries, and check which keys it evicts."""
    (node,) = cluster.names
    with cluster.connect(timeout=TIMEOUT_S) as client:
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


def processes_ended(report: Report, pids: list[int]) -> None:
    """Check that the processes of closed clusters have ended."""
    report.check(f"all {len(pids)} node processes have exited", [], [pid for pid in pids if _exists(pid)])


def _status(cluster: LocalCluster, node: str) -> dict[str, Any]:
    return ask_status(cluster.addresses[node], TIMEOUT_S)


def _growth(before: dict[str, int], after: dict[str, int]) -> dict[str, int]:
    """Return the differences of counters, sorted by name, without those that are 0."""
    return {name: after[name] - before[name] for name in sorted(after) if after[name] != before[name]}


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True  # a process of another user
    return True
