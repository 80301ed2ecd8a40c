"""Which node counts as slow, given the reports of all nodes and the changes of the cluster table."""

from dataclasses import replace
from typing import Any

import pytest

from gimmal.cluster.slow_nodes import FIRST_WAIT_S, FORGIVEN_AFTER_S, SlowNodeDetector
from gimmal.cluster.table import ALIVE, FENCED, NodeRow, PartitionRow, Table
from gimmal.node.control.latency import NO_VERDICT, KnownSlowNodes
from gimmal.node.event_log import EventLog
from gimmal.types import Incarnation
from gimmal.wire.peer_messages import LatencyReport

FAST_MS = 2


class Cluster:
    """Nodes that each lead one partition. `reported` replaces fields of their reports; `known` is what n1 was told."""

    def __init__(self, size: int = 3) -> None:
        self.names = tuple(f"n{number + 1}" for number in range(size))
        self.rows = {name: NodeRow(name, 1, b"", name, "", 1, ALIVE, name, (), 1) for name in self.names}
        self.reported: dict[str, dict[str, Any]] = {}
        self.leaders = dict.fromkeys(self.names, self.names)  # by node: those that measure it
        self.out: set[str] = set()
        self.detector, self.known, self.log, self.now = SlowNodeDetector(), KnownSlowNodes(), EventLog(), 0

    def change(self, name: str, **fields: Any) -> None:
        self.rows[name] = self.rows[name]._replace(**fields)

    def run(self, seconds: float, **delays_ms: int) -> list[str]:
        """Let all round trips from and to some nodes take longer. Return the slow nodes at the end."""
        in_sync = tuple(Incarnation(name, 1) for name in self.names if name not in self.out)
        partitions = tuple(PartitionRow(name, 1, 1, self.names, in_sync) for name in self.names)
        table = Table(b"", self.now + 1, (), tuple(self.rows.values()), partitions)
        for _ in range(int(seconds)):
            self.now += 1
            for name in self.names:
                if self.rows[name].status == ALIVE:
                    self.detector.on_report(self._report(name, delays_ms), self.now)
            if message := dict(self.detector.tick(table, self.now)).get("n1"):
                self.known.receive(message, self.log, self.now)
        return self.detector.slow_names(self.now)

    def _report(self, name: str, delays_ms: dict[str, int]) -> LatencyReport:
        own_ms = delays_ms.get(name, FAST_MS)
        followers = [other for other in self.names if other != name and name in self.leaders[other]]
        waits_us = tuple((other, 1000 * max(own_ms, delays_ms.get(other, 0))) for other in followers)
        report = LatencyReport(b"", 1, 0, 0, name, waits_us, 0, 0, 25_000, 5, is_writing=True, is_catching_up=False)
        return replace(report, **self.reported.get(name, {}))

    def drop_out(self, *names: str) -> list[str]:
        self.run(3)
        self.out = {*names}
        slow = self.run(1)
        self.out = set()
        return slow


@pytest.mark.parametrize("size", [3, 6])
def test_the_slow_node_is_named_once_although_it_finds_all_others_slow(size: int) -> None:
    cluster = Cluster(size)
    assert cluster.run(8, n2=310) == ["n2"]
    ((level, text),) = cluster.log.drain()
    assert level == "warning"
    assert text.startswith("node n2 is slow: it needs 310 ms for a write, the others 2.0 ms")
    assert [cluster.known.status(name, cluster.now)["slow"] for name in ("n1", "n2")] == ["", text]


@pytest.mark.parametrize("slow", ["n1", "n2"], ids=["the leader", "the follower"])
def test_of_a_follower_and_its_only_leader_the_slow_one_is_named(slow: str) -> None:
    cluster = Cluster(6)
    cluster.leaders["n2"] = ("n1",)
    assert cluster.run(8, **{slow: 80}) == [slow]


@pytest.mark.parametrize(
    ("followers", "slow"), [(["n2"], ["n1"]), (["n2"], ["n2"]), (["n2", "n3"], ["n1"]), (["n2", "n3"], ["n2", "n3"])]
)
def test_if_a_leader_waits_for_all_followers_the_waits_for_it_decide(followers: list[str], slow: list[str]) -> None:
    cluster = Cluster(7)
    cluster.leaders = {name: ("n1",) if name in followers else cluster.names[1:] for name in cluster.names}
    assert cluster.run(8, **dict.fromkeys(slow, 80)) == slow


def test_a_leader_that_does_not_wait_for_a_follower_is_no_evidence_against_it() -> None:
    cluster = Cluster(5)
    cluster.leaders |= {"n3": ("n4", "n5"), "n4": ("n3", "n5"), "n5": ("n1", "n2", "n3")}
    cluster.reported["n2"] = {"is_writing": False}
    assert cluster.run(20, n1=100, n2=100) == ["n1"]


def test_occasional_stalls_and_small_differences_do_not_count() -> None:
    cluster = Cluster()
    for _ in range(5):
        assert cluster.run(3, n2=1_000) + cluster.run(5, n2=20) == []


@pytest.mark.parametrize("disks_ms", [(200, 200, 200), (70, 70, 200), (1, 200, 200)])
def test_nobody_is_slow_if_most_are(disks_ms: tuple[int, ...]) -> None:
    cluster = Cluster()
    cluster.reported = {name: {"disk_us": 1000 * ms} for name, ms in zip(cluster.names, disks_ms, strict=True)}
    assert cluster.run(20) == []


def test_idle_nodes_and_nodes_without_disks_are_no_measure() -> None:
    cluster = Cluster(7)
    cluster.reported = {name: {"disk_us": 200_000} if name <= "n3" else {"is_writing": False} for name in cluster.names}
    assert cluster.run(20) == []
    cluster = Cluster()
    cluster.change("n2", stores_replicas=True)
    assert cluster.run(20, n2=100) == []


@pytest.mark.parametrize("reason", [{"cpu_percent": 90}, {"is_catching_up": True}, {"tolerated_us": 150_000}])
def test_a_busy_recovering_or_distant_node_stays_unless_its_disk_is_bad(reason: dict[str, Any]) -> None:
    cluster = Cluster()
    cluster.reported["n2"] = reason
    assert cluster.run(20, n2=100) == []
    cluster.reported["n2"] = {**reason, "disk_us": 500_000}
    assert cluster.run(6) == ["n2"]


@pytest.mark.parametrize(("cpu_percent", "late_us", "slow"), [(60, 50_000, []), (20, 50_000, ["n2"]), (60, 0, ["n2"])])
def test_a_backlog_is_told_from_a_cpu_limit_and_a_slow_link(cpu_percent: int, late_us: int, slow: list[str]) -> None:
    cluster = Cluster()
    cluster.reported = {name: {"cpu_percent": 60} for name in cluster.names}
    cluster.reported["n2"] = {"cpu_percent": cpu_percent, "late_us": late_us}
    assert cluster.run(8, n2=200) == slow


def test_dropouts_do_not_count_while_all_nodes_are_slow() -> None:
    cluster = Cluster()
    cluster.reported = {name: {"disk_us": 150_000} for name in cluster.names}
    assert not any(cluster.drop_out("n2") for _ in range(5))


@pytest.mark.slow
def test_the_wait_grows_each_time_also_after_an_election_until_it_is_forgiven() -> None:
    cluster = Cluster()

    def wait_s() -> int:
        assert cluster.run(30, n2=100) == ["n2"]
        cluster.detector = SlowNodeDetector(cluster.known.records, cluster.known.received_at)
        return next(seconds for seconds in range(1, 100) if not cluster.run(1))

    assert [wait_s() / FIRST_WAIT_S for _ in range(3)] == [1, 2, 4]
    cluster.run(FORGIVEN_AFTER_S)
    assert wait_s() == FIRST_WAIT_S


def test_a_slow_node_does_not_become_well_because_a_peer_is_down() -> None:
    cluster = Cluster()
    cluster.run(8, n2=100)
    cluster.change("n3", status=FENCED)
    assert cluster.run(2 * FIRST_WAIT_S, n2=100) == ["n2"]
    assert cluster.run(2 * FIRST_WAIT_S) == []


@pytest.mark.parametrize("peers", ["in memory", "idle", "one down, one as slow"])
def test_a_node_that_has_flapped_returns_although_too_few_peers_can_be_compared(peers: str) -> None:
    cluster = Cluster()
    assert [cluster.drop_out("n2") for _ in range(3)][-1] == ["n2"]
    if peers == "in memory":
        cluster.change("n2", stores_replicas=True)
    elif peers == "idle":
        cluster.reported = {name: {"is_writing": False} for name in ("n1", "n3")}
    else:
        cluster.change("n3", status=FENCED)
    assert cluster.run(2 * FIRST_WAIT_S, n1=40, n2=40) == []


def test_a_restart_clears_the_record_and_late_reports_do_not_count() -> None:
    cluster = Cluster()
    cluster.reported["n2"] = {"disk_us": 500_000}
    assert cluster.run(8) == ["n2"]
    cluster.change("n2", incarnation=2)
    assert cluster.run(8) == []


def test_no_node_stays_excluded_without_messages_of_the_meta_group() -> None:
    cluster = Cluster()
    cluster.run(8, n2=100)
    assert cluster.known.verdict(cluster.now + 3).slow == (Incarnation("n2", 1),)
    assert cluster.known.verdict(cluster.now + 10) is NO_VERDICT


@pytest.mark.slow
@pytest.mark.parametrize("status", [ALIVE, FENCED])
@pytest.mark.parametrize("up_s", [1, 3, 11, 21, 41])
def test_a_node_that_flaps_for_five_minutes_returns_at_most_six_times(up_s: int, status: str) -> None:
    cluster, returns = Cluster(), 0
    cluster.run(1)
    for second in range(300):
        is_down = second % (up_s + 1) == 0
        is_out = is_down or bool(cluster.known.verdict(cluster.now).slow)
        returns += bool(cluster.out) and not is_out
        cluster.out = {"n2"} if is_out else set()
        cluster.change("n2", status=status if is_down else ALIVE)
        cluster.run(1)
    assert 0 < returns <= 6


def test_dropouts_do_not_count_if_all_nodes_have_them_or_the_node_catches_up() -> None:
    cluster = Cluster()
    assert not any(cluster.drop_out(name) for name in 5 * cluster.names)
    cluster = Cluster()
    cluster.reported["n2"] = {"is_catching_up": True}
    assert not any(cluster.drop_out("n2") for _ in range(5))


def test_a_follower_that_was_never_in_sync_does_not_drop_out_when_its_leader_returns() -> None:
    cluster = Cluster()
    led = PartitionRow("n3", 1, 1, cluster.names, (Incarnation("n3", 1),))
    own = PartitionRow("n2", 1, 1, cluster.names, (Incarnation("n1", 1), Incarnation("n2", 1)))
    for now, row in enumerate(5 * [led._replace(leader=None, in_sync=()), led], start=1):
        cluster.change("n3", status=ALIVE if row.leader else FENCED)
        cluster.detector.tick(Table(b"", now, (), tuple(cluster.rows.values()), (row, own)), now)
        assert cluster.detector.slow_names(now) in ([], ["n3"])


def test_a_fencing_counts_although_the_node_was_in_sync_only_as_a_leader() -> None:
    cluster = Cluster()
    n1, n2, n3 = (Incarnation(name, 1) for name in cluster.names)
    without = PartitionRow("n1", 1, 1, cluster.names, (n1, n3))
    follows = PartitionRow("n3", 1, 1, cluster.names, (n1, n2, n3))
    for now, row in enumerate(3 * [follows, follows._replace(leader="n2"), without], start=1):
        cluster.change("n2", status=ALIVE if n2 in row.in_sync else FENCED)
        table = Table(b"", now, (), tuple(cluster.rows.values()), (row, without))
        cluster.detector.tick(table, now)
    assert cluster.detector.slow_names(now) == ["n2"]
