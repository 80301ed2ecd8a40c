"""Writers that are faster than a follower can catch up."""

import pytest

from gimmal.replication import snapshot_transfer
from gimmal.store import keys as kv
from gimmal.store.queues.commands import ACK
from gimmal.types import Command
from gimmal.wire.codec import pack_value
from gimmal.wire.messages import Refusal
from gimmal.wire.replication_messages import SnapshotChunk
from tests.harness.cluster.data_planes import DataPlanes, get, home, set_

KEYS = [b"{busy}%d" % number for number in range(100)]
VALUE = pack_value(bytes(2_000))


@pytest.fixture
def planes(monkeypatch: pytest.MonkeyPatch) -> DataPlanes:
    return catching_up(monkeypatch)


def catching_up(monkeypatch: pytest.MonkeyPatch) -> DataPlanes:
    """Return nodes of which n3 has begun to receive `KEYS`, at most two in each `step`."""
    monkeypatch.setattr(snapshot_transfer, "CHUNK_ITEMS", 1)
    monkeypatch.setattr(snapshot_transfer, "UNACKED_CHUNKS_MAX", 1)
    planes = DataPlanes(log_bytes=20_000)
    planes.run(0.1)
    planes.fence("n3")
    planes.change(in_sync=planes.in_sync("n1", "n2"))
    planes.adopt()
    planes.call("n1", *writes(len(KEYS)))
    planes.unfence("n3")
    planes.adopt()
    step(planes, 10)
    return planes


def writes(count: int) -> list[Command]:
    return [set_(key, VALUE) for key in KEYS[:count]]


def step(planes: DataPlanes, count: int = 1) -> None:
    for _ in range(count):
        planes.now += 0.02
        planes.deliver()


def delayed_write(planes: DataPlanes, milliseconds_left: int = 60_000) -> int:
    """Get far ahead of n3, and return the number of a write that has to wait."""
    planes.send("n1", set_(KEYS[0], pack_value(bytes(100_000))))
    (number,) = planes.send("n1", *writes(1), milliseconds_left=milliseconds_left)
    step(planes, 5)
    assert number not in planes.replies
    return number


def logged(planes: DataPlanes) -> str:
    return "\n".join(text for _, text in planes["n1"].log_lines())


@pytest.mark.slow
def test_a_follower_catches_up_with_one_snapshot_and_no_write_fails(planes: DataPlanes) -> None:
    for _ in range(40):
        numbers = planes.send("n1", *writes(5))
        for _ in range(25):
            if numbers[-1] not in planes.replies:
                step(planes)
        assert all(planes.replies[number] is True for number in numbers)
    assert planes.replica("n3", KEYS[0]).log.last == planes.replica("n1", KEYS[0]).log.last
    status = planes["n1"].status()
    assert (status["snapshots_sent"], status["catch_ups_restarted"]) == (1, 0)
    assert f"writes slowed: partition {home(get(KEYS[0]))}, until n3 has caught up" in logged(planes)


def test_reads_acks_and_other_partitions_do_not_wait(planes: DataPlanes) -> None:
    delayed = delayed_write(planes)
    other = next(key for key in (b"a", b"b", b"c") if home(get(key)) != home(get(KEYS[0])))
    ack = ACK, b"{busy}", b"default", bytes(16), ((1, 1),)
    numbers = planes.send("n1", get(KEYS[1]), ack, set_(other))
    step(planes, 5)
    assert all(number in planes.replies for number in numbers)
    assert delayed not in planes.replies


@pytest.mark.slow
def test_a_removal_waits_only_behind_a_write_of_its_client(planes: DataPlanes) -> None:
    ahead = set_(KEYS[2], pack_value(bytes(100_000)))
    _, alone, _, behind = planes.send("n1", ahead, kv.delete_command(KEYS[1]), *writes(1), kv.delete_command(KEYS[0]))
    step(planes, 5)
    assert alone in planes.replies
    assert behind not in planes.replies
    planes.run(3.0)
    assert planes.call("n1", get(KEYS[0])) == [None]


def test_a_write_continues_before_it_times_out(planes: DataPlanes) -> None:
    number = delayed_write(planes, milliseconds_left=400)
    step(planes, 12)
    assert planes.replies.get(number) is True


@pytest.mark.slow
def test_no_write_waits_for_a_follower_without_progress(planes: DataPlanes) -> None:
    number = delayed_write(planes)
    planes.cuts.add("n3")
    planes.run(1.2)
    assert planes.replies[number] is True
    assert all(result is True for result in planes.call("n1", *writes(5)))
    planes.run(12)
    assert "catch-up restarted" not in logged(planes), "silence does not show that a chunk is lost"


@pytest.mark.slow
def test_a_snapshot_whose_chunks_are_lost_begins_again(planes: DataPlanes) -> None:
    for _ in range(600):
        planes.in_flight = [(name, one) for name, one in planes.in_flight if not isinstance(one, SnapshotChunk)]
        step(planes)
    assert f"catch-up restarted: n3 in partition {home(get(KEYS[0]))}; its snapshot made no progress" in logged(planes)


def test_a_delayed_write_follows_the_leadership(planes: DataPlanes) -> None:
    number = delayed_write(planes)
    planes.change(leader="n2")
    planes.adopt()
    assert planes.replies[number] is Refusal.MOVED
