"""The memory and the work that consumer groups multiply."""

from collections.abc import Iterator
from typing import Any

import pytest

from gimmal.client.queues import admin
from gimmal.node.data.memory import MemoryLimits
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.shard import GROUP_BYTES, PER_GROUP_BYTES, message_bytes
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.data_planes import DataPlanes, home
from tests.harness.cluster.queue_world import QueueWorld, payloads

SHARD = b"{tasks/0}"
GROUPS = 80
BATCH = limits.GROUP_WORK_MAX // GROUPS


def with_groups(planes: DataPlanes) -> DataPlanes:
    planes.call("n1", (queue_commands.DECLARE, SHARD, given_of()))
    planes.call("n1", *[(queue_commands.CREATE_GROUP, SHARD, b"%d" % number) for number in range(GROUPS)])
    planes.call("n1", (queue_commands.DELETE_GROUP, SHARD, b"default"))
    return planes


def produce(count: int, expires_ms: int = 0) -> Command:
    return queue_commands.produce_command(SHARD, ((b"\1", b"", b""),) * count, expires_ms=expires_ms)


def entries(planes: DataPlanes, name: str) -> int:
    shard = planes[name].serving.replica_manager.replicas[home(produce(1))].engine.queues.shards[SHARD]
    return sum(group.unsettled_count for group in shard.groups.values())


def changes(planes: DataPlanes, rounds: int) -> Iterator[int]:
    """Yield how many entries each node has added or dropped while the leader ran five turns without an answer."""
    for _ in range(rounds):
        before = {name: entries(planes, name) for name in planes.planes}
        for _ in range(5 if len(before) > 1 else 0):
            planes.now += 0.01
            planes.send("n1")
        planes.run(0.05)
        yield from (abs(entries(planes, name) - count) for name, count in before.items())


def test_a_message_counts_for_each_group_that_needs_it() -> None:
    planes = with_groups(DataPlanes("n1", memory=MemoryLimits(max_memory_bytes=1_000_000)))

    def used() -> int:
        return int(planes["n1"].status()["memory_bytes"])

    empty = used()
    assert planes.call("n1", produce(100)) == [Refusal.OUT_OF_MEMORY]
    planes.call("n1", produce(10))
    assert used() - empty == 10 * message_bytes(b"\1", b"", GROUPS) > 10 * GROUPS * PER_GROUP_BYTES
    full = used()
    planes.call("n1", (queue_commands.CREATE_GROUP, SHARD, b"late"))
    assert used() - full == GROUP_BYTES, "a new group has none of the earlier messages"
    planes.call("n1", (queue_commands.DELETE_GROUP, SHARD, b"late"), (queue_commands.PURGE, SHARD, b"0"))
    planes.run(0.1)
    assert full - used() == 10 * PER_GROUP_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_a_turn_adds_a_limited_number_of_entries_and_messages_keep_their_order(names: tuple[str, ...]) -> None:
    planes = with_groups(DataPlanes(*names))
    numbers = planes.send("n1", *[produce(1_000)] * 4)
    assert entries(planes, "n1") <= limits.GROUP_WORK_MAX
    numbers += planes.send("n1", produce(1))
    assert max(changes(planes, 8)) <= 2 * limits.GROUP_WORK_MAX
    results = [planes.replies[number] for number in numbers]
    assert list(map(len, results)) == [BATCH] * 4 + [1]
    assert results == sorted(results)


def consume(group: int, *, wait_ms: int = 10_000) -> Command:
    return queue_commands.CONSUME, SHARD, b"%d" % group, (bytes(16), b""), 1, (BATCH, wait_ms, 0, 0)


@pytest.mark.slow
def test_a_turn_delivers_and_settles_a_limited_number_of_messages() -> None:
    planes = with_groups(DataPlanes("n1", "n2", "n3"))
    planes.call("n1", produce(BATCH))
    planes.run(0.05)
    log = planes["n1"].serving.replica_manager.replicas[home(produce(1))].log

    def replies_after_several_turns(commands: list[Command]) -> list[Any]:
        before = log.last
        numbers = planes.send("n1", *commands)
        assert 0 < log.last - before < len(commands)
        planes.run(0.5)
        return [planes.replies[number] for number in numbers]

    *delivered, impatient = replies_after_several_turns(
        [*map(consume, range(GROUPS - 1)), consume(GROUPS - 1, wait_ms=0)]
    )
    assert [len(rows) for rows in delivered] == [BATCH] * (GROUPS - 1)
    assert impatient == Refusal.OVERLOADED, "its group is not empty"
    held = [tuple((number, token) for number, token, *_ in rows) for rows in delivered]
    replies_after_several_turns(
        [(queue_commands.ACK, SHARD, b"%d" % group, bytes(16), its) for group, its in enumerate(held)]
    )
    assert entries(planes, "n1") == BATCH


def test_groups_count_before_their_creation_has_committed() -> None:
    planes = DataPlanes("n1", "n2", "n3")
    planes.call("n1", (queue_commands.DECLARE, SHARD, given_of()))
    creations = [(queue_commands.CREATE_GROUP, SHARD, b"%d" % number) for number in range(GROUPS)]
    *_, number = planes.send("n1", *creations, produce(1_000))
    planes.run(0.05)
    assert len(planes.replies[number]) == BATCH


@pytest.mark.slow
@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_a_turn_drops_a_limited_number_of_expired_entries(names: tuple[str, ...]) -> None:
    planes = with_groups(DataPlanes(*names))
    for _ in range(3):
        planes.call("n1", produce(BATCH, expires_ms=1_000))
        planes.run(0.05)
    planes.now += 1.0
    counts = [entries(planes, name) for name in names]
    until_s = planes.now + 30  # the answers are so late that expiry has its minimum speed
    while any(counts) and planes.now < until_s:
        for _ in range(5 if len(names) > 1 else 0):  # the leader gets no answer
            planes.now += 0.01
            planes.send("n1")
        planes.now += 0.01
        planes.deliver()
        before, counts = counts, [entries(planes, name) for name in names]
        assert max(old - new for old, new in zip(before, counts, strict=True)) <= 2 * limits.GROUP_WORK_MAX
    assert counts == [0] * len(names)


@pytest.mark.slow
def test_a_client_sends_the_messages_again_that_the_leader_left_out() -> None:
    world = QueueWorld()
    client = world.client()
    queue = client.queue("q")
    for number in range(19):  # and `default`
        queue.now(queue.begin(admin.create_group(queue.shards, b"%d" % number)))
    ids = queue.now(queue.produce_many(range(1_000)))
    assert [len(messages) for *_, messages in client.sent_commands(queue_commands.PRODUCE)] == [1_000, 200]
    messages = queue.now(queue.consume(most=1_000, group="7"))
    assert payloads(messages) == list(range(1_000))
    assert [message.id for message in messages] == ids
