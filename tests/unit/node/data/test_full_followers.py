"""What a full follower tells its leader may be lost, late or doubled."""

from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from gimmal.node.data.memory import MemoryLimits
from gimmal.replication import snapshot_transfer
from gimmal.store import keys as kv
from gimmal.store.cache import as_cache
from gimmal.types import Command
from gimmal.wire.component_messages import CacheShare, KeptData
from gimmal.wire.messages import Refusal
from gimmal.wire.peer_messages import PeerMessage
from gimmal.wire.replication_messages import SnapshotChunk
from tests.harness.cluster import plane_turns
from tests.harness.cluster.data_planes import DataPlanes, home, set_
from tests.harness.cluster.plane_turns import new_plane

LIMIT_BYTES = 100_000
BALLAST = set_(b"ballast", bytes(LIMIT_BYTES + 1))
PAGES = [as_cache(set_(b"{page}%d" % number, bytes(5_000))) for number in range(30)]


class Cluster(DataPlanes):
    """The leader n1 has more room than n3. Messages of the type `withholds` go to `withheld` instead of their node."""

    def __init__(self, max_entries: int | None = None) -> None:
        super().__init__(memory=MemoryLimits(None, 10 * LIMIT_BYTES), log_bytes=10_000)
        self.withholds: type | None = None
        self.withheld: list[tuple[str, PeerMessage]] = []
        self.planes["n3"] = new_plane("n3", MemoryLimits(max_entries, LIMIT_BYTES), Random(1), self.instant())
        self.adopt("n3")
        self.run(0.1)

    def deliver(self) -> None:
        self.withheld += [(name, one) for name, one in self.in_flight if type(one) is self.withholds]
        self.in_flight = [(name, one) for name, one in self.in_flight if type(one) is not self.withholds]
        super().deliver()

    def release_twice(self) -> None:
        assert self.withheld
        self.withholds = None
        self.in_flight += 2 * self.withheld[::-1]
        self.settle()

    def write(self, *commands: Command) -> Any:
        *_, number = self.send("n1", *commands)
        self.run(0.7)
        return self.replies[number]

    def cache_bytes(self) -> int:
        return int(self["n3"].status()["cache_bytes"])


def test_a_lost_report_is_repeated_and_a_late_one_expires() -> None:
    cluster = Cluster()
    cluster.withholds = KeptData
    cluster.write(BALLAST)
    cluster.withholds = None
    cluster.run(1.0)
    assert cluster.write(set_(b"a")) is Refusal.OUT_OF_MEMORY
    cluster.write(kv.delete_command(b"ballast"))
    cluster.release_twice()
    cluster.run(3.0)
    assert cluster.write(set_(b"a")) is True


def test_the_end_of_a_report_may_be_lost_or_late() -> None:
    cluster = Cluster()
    cluster.write(BALLAST)
    cluster.withholds = KeptData
    cluster.write(kv.delete_command(b"ballast"))
    cluster.run(3.0)
    cluster.withholds = None
    assert cluster.write(BALLAST) is True
    cluster.release_twice()
    cluster.run(1.1)
    assert cluster.write(set_(b"a")) is Refusal.OUT_OF_MEMORY


def test_a_follower_above_max_entries_stops_only_new_keys() -> None:
    cluster = Cluster(max_entries=2)
    cluster.write(set_(b"a"), set_(b"b"), set_(b"c"))
    assert cluster.write(set_(b"d")) is Refusal.OUT_OF_MEMORY
    assert cluster.write(set_(b"a", bytes(100))) is True


@pytest.mark.parametrize(("percent", "is_accepted"), [(108, True), (112, False)])
def test_workers_cannot_fill_a_follower_without_bounds(percent: int, is_accepted: bool) -> None:
    cluster = Cluster()
    cluster.write(set_(b"ballast", bytes(LIMIT_BYTES * percent // 100)))
    memory, engine = cluster["n1"].serving.components.memory, cluster.replica("n1", b"a").engine
    rejection = memory.rejection_of(engine, set_(b"a"), is_worker=True, replicas=cluster.in_sync("n3"))
    assert (rejection is None) == is_accepted


def test_a_lost_share_is_repeated_and_its_copies_evict_nothing_more() -> None:
    cluster = Cluster()
    cluster.withholds = CacheShare
    cluster.write(set_(b"kept"), *PAGES)
    assert cluster.cache_bytes() > LIMIT_BYTES
    assert len(cluster.withheld) > 1
    for leader in ("n1", "n1", "n2"):
        cluster.change(leader=leader)
        cluster.adopt()
        cluster.settle()
        cluster.release_twice()
        cluster.run(0.1)
        assert 0.9 * LIMIT_BYTES < cluster.cache_bytes() <= LIMIT_BYTES
    assert b"kept" in cluster.replica("n3", b"kept").engine.keys.records


def postpone_periodic_wake_up(planes: DataPlanes, name: str) -> None:
    """Wake all components of a node now, so that they need not wake again for a whole second."""
    planes[name].wake_all()
    planes.end_turn(name)


def stalled_snapshot(pages: list[Command]) -> Cluster:
    """Return a cluster with these pages, in which n3 has received 65 % of its limit as part of a snapshot."""
    cluster, kept = Cluster(), [set_(b"{a}%d" % number, bytes(5_000)) for number in range(16)]
    assert home(kept[0]) != home(PAGES[0])
    cluster.write(*pages)
    cluster.fence("n3")
    cluster.change(in_sync=cluster.in_sync("n1", "n2"))
    cluster.adopt()
    cluster.write(*kept)
    cluster.unfence("n3")
    cluster.adopt()
    with patch.object(snapshot_transfer, "CHUNK_ITEMS", 1):
        for _ in range(100):
            if int(cluster["n1"].status()["snapshot_bytes_sent"]) > 0.65 * LIMIT_BYTES:
                cluster.withholds = SnapshotChunk
            cluster.now += 0.02
            cluster.deliver()
    assert cluster["n3"].status()["snapshots_taken"] == 0
    return cluster


@pytest.mark.slow
def test_cache_makes_room_while_a_snapshot_arrives() -> None:
    assert 0 < stalled_snapshot(PAGES).cache_bytes() < LIMIT_BYTES / 2


@pytest.mark.slow
def test_cache_that_is_written_between_two_chunks_makes_room_for_the_snapshot() -> None:
    """The replicas of n3 alone stay far below its limit, so its memory does not count as short."""
    cluster = stalled_snapshot(PAGES[:1])
    postpone_periodic_wake_up(cluster, "n3")
    cluster.send("n1", *PAGES[1:12])
    cluster.run(0.4)
    assert 0 < cluster.cache_bytes() < LIMIT_BYTES / 2


@pytest.mark.parametrize("is_alone", [False, True], ids=["follower", "single node"])
def test_an_old_backlog_of_expired_keys_does_not_postpone_eviction(
    monkeypatch: pytest.MonkeyPatch, is_alone: bool
) -> None:
    monkeypatch.setattr(plane_turns, "overslept", lambda plane: [])  # it would give the sleeping components a `tick`
    name, planes = ("n1", DataPlanes("n1", memory=MemoryLimits(None, LIMIT_BYTES))) if is_alone else ("n3", Cluster())
    planes.call("n1", set_(b"k", ttl_ms=100))
    planes.now += 0.3  # so the leader logs the expiry 0.2 s late
    if not is_alone:
        postpone_periodic_wake_up(planes, name)
    planes.settle()
    planes.run(0.5)
    planes.send("n1", *PAGES)
    planes.run(0.1 if is_alone else 0.4)
    assert 0 < int(planes[name].status()["cache_bytes"]) <= LIMIT_BYTES


def admits_worker(cluster: Cluster, name: str, percent: int) -> bool:
    """Return whether a node would let a worker add a part of `LIMIT_BYTES`."""
    memory, engine = cluster[name].serving.components.memory, cluster.replica(name, b"a").engine
    return memory.rejection_of(engine, set_(b"a", bytes(LIMIT_BYTES * percent // 100)), is_worker=True) is None


def test_a_restart_gives_workers_no_further_room() -> None:
    cluster = Cluster()
    cluster.write(set_(b"results", bytes(LIMIT_BYTES * 106 // 100)))
    cluster.change(leader="n3")  # it has decided on no write yet, as after a restart
    cluster.adopt()
    cluster.run(0.1)
    assert admits_worker(cluster, "n3", 2)
    assert not admits_worker(cluster, "n3", 8)
