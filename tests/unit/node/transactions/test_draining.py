"""Workers that acknowledge in transactions empty a node whose memory or disk is full."""

from functools import partial
from typing import Any

import pytest

from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import BackgroundStep
from gimmal.client.core.calls import GatherCall
from gimmal.client.transactions.commit import commit
from gimmal.errors import OutOfDisk, OutOfMemory
from gimmal.hashing import key_slot, partition_of
from gimmal.node.data import memory
from gimmal.node.data.memory import WAIT_S_MAX, MemoryLimits
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.store import keys as kv
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import QUEUE_STATS
from gimmal.store.transactions.commands import ACK_MARK, COMMIT, ID_BYTES, commit_command, prepare_command
from gimmal.types import Command
from gimmal.wire.codec import decode, encode
from gimmal.wire.component_messages import TransactionCommands
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.fake_network import DROP, PEER_DELAY_S
from tests.harness.cluster.queue_world import QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.stored_node import PARTITIONS, StoredNode
from tests.harness.cluster.transactions import Steps, has, is_settled, keys_in, led_apart
from tests.harness.commands import consume_command
from tests.harness.counts import Counts
from tests.unit.node.transactions.test_commit_order import queue_in

pytestmark = pytest.mark.slow

LIMIT_BYTES = 120_000
MESSAGES = 24


class FullCluster:
    """Three nodes at their `max_memory`, with a backlog of orders and a counter for each of them."""

    def __init__(self) -> None:
        self.world = world = QueueWorld(
            table=three_replicas(8), memory=dict.fromkeys(("n1", "n2", "n3"), MemoryLimits(max_memory_bytes=10**9))
        )
        self.client = world.client()
        self.orders = self.client.queue("orders", shards=1)
        self.receipts = self.client.queue("{receipts}")  # it has one shard, and does not exist yet
        self.counters = [f"revenue:{number}" for number in range(MESSAGES)]
        self.orders.now(self.orders.produce_many([bytes(500)] * MESSAGES))
        self.messages = self.orders.now(self.orders.consume(most=MESSAGES, lease=600.0))
        self.client.call(Commands.set_many, dict.fromkeys([*self.counters, *keys_in(world, 0, 7)], 0), None)
        world.run(0.2)
        self.client.call(Commands.set, "ballast", bytes(LIMIT_BYTES - self.used_bytes() - 200))
        world.run(0.2)
        for core in world.cores.values():
            core.serving.components.memory.limits = MemoryLimits(max_memory_bytes=LIMIT_BYTES)

    def used_bytes(self) -> int:
        return max(core.serving.replica_manager.memory.footprint.size_bytes for core in self.world.cores.values())

    def finish(self, *flows: RunningFlow) -> list[BaseException | None]:
        """Return the errors of commits, when they have ended."""
        while not all(flow.is_done for flow in flows):
            self.world.run(0.02)
        self.world.run(0.1)  # until the followers have applied them
        return [flow.failed for flow in flows]

    def send(self, partition: int, *command: Any) -> None:
        """Send a command that no flow would, and wait until it is applied or refused."""
        self.client.call(lambda _: GatherCall([(partition, command)]))
        self.world.run(0.6)

    def pay(self, number: int, receipt: bytes = b"paid") -> RunningFlow:
        steps = Steps(self.client).incr(self.counters[number]).produce("{receipts}", receipt)
        return steps.ack(self.messages[number]).commit(timeout=20.0)


@pytest.mark.parametrize("at_once", [2, MESSAGES])
def test_workers_empty_their_queue_although_the_memory_is_full(at_once: int) -> None:
    """With all messages at once, the prepared increments alone are larger than the headroom."""
    full = FullCluster()
    for first in range(0, MESSAGES, at_once):
        assert full.finish(*map(full.pay, range(first, first + at_once))) == [None] * at_once
    assert (full.orders.counts(), full.receipts.counts()) == (Counts(completed=MESSAGES), Counts(pending=MESSAGES))
    assert [full.world.value(key) for key in full.counters] == [1] * MESSAGES
    assert full.used_bytes() < LIMIT_BYTES


def test_all_transactions_with_an_ack_exceed_the_limit_by_a_tenth_at_most() -> None:
    full = FullCluster()
    errors = full.finish(*[full.pay(number, bytes(1_200)) for number in range(4)])
    errors += [error for number in range(4, 12) for error in full.finish(full.pay(number, bytes(1_200)))]
    assert {type(error) for error in errors} == {type(None), OutOfMemory}
    assert LIMIT_BYTES < full.used_bytes() <= 1.1 * LIMIT_BYTES
    assert is_settled(full.world)


def test_a_transaction_that_adds_nothing_is_accepted_like_a_delete() -> None:
    full = FullCluster()
    steps = Steps(full.client).incr(*keys_in(full.world, 0, 7)).check("missing", 0)
    steps.buffer.write(full.world.commands.delete("ballast"))
    assert full.finish(steps.commit()) == [None]
    assert full.used_bytes() < LIMIT_BYTES / 2


def test_several_writes_to_one_key_are_accepted_if_they_add_nothing() -> None:
    full = FullCluster()
    low, high = keys_in(full.world, 0, 7)
    assert full.finish(Steps(full.client).incr(low, low, high).set(high, 5).incr(high).commit()) == [None]
    assert (full.world.value(low), full.world.value(high)) == (2, 6)


def test_several_writes_to_one_key_are_refused_if_they_add_data_together() -> None:
    """A counter needs another byte from 128 on."""
    full = FullCluster()
    (key,), steps = keys_in(full.world, 0), Steps(full.client)
    for _ in range(2):
        steps.buffer.write(full.world.commands.incr(key, 100))
    assert [type(error) for error in full.finish(steps.commit())] == [OutOfMemory]


@pytest.mark.source_only
def test_prepared_transactions_that_add_nothing_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "BOOKKEEPING_BYTES_MAX", 1)
    full = FullCluster()
    low, high = keys_in(full.world, 0, 7)
    full.world.fate = lambda address, message: 1.0 if has(COMMIT)(message) else 0.001
    first = Steps(full.client).incr(low, high).commit()
    full.world.run(0.1)
    second = Steps(full.client).check(f"{{{low}}}other", 0).incr(high).commit()
    assert [type(error) for error in full.finish(first, second)] == [type(None), OutOfMemory]


@pytest.mark.source_only
def test_the_mark_of_an_ack_gives_no_unbounded_room_for_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "BOOKKEEPING_BYTES_MAX", 10_000)
    full = FullCluster()
    (tag,) = keys_in(full.world, 0)
    for number in range(3):
        added, *checked = [f"{{{tag}}}{number}.{index}".encode().ljust(1_000 if index else 0) for index in range(11)]
        steps = *[kv.check_command(key, version=0) for key in checked], kv.incr_command(added, 1)
        full.send(0, *prepare_command(ACK_MARK.ljust(ID_BYTES, b"%d" % number), steps, coordinator=7, hold_ms=8_000))
    assert len(full.world.cores[full.world.leader_address(tag)].serving.served[0].engine.transactions.prepared) == 1


@pytest.mark.source_only
def test_decisions_that_add_nothing_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client can name a participant that does not answer, without a PREPARE."""
    monkeypatch.setattr(memory, "BOOKKEEPING_BYTES_MAX", 1)
    full = FullCluster()
    world, (participant, coordinator) = full.world, led_apart(full.world, 2)
    (key,) = keys_in(world, coordinator, prefix="missing")
    world.peer_fate = lambda address, frame: DROP if type(decode(frame)) is TransactionCommands else PEER_DELAY_S
    for number in range(2):
        full.send(
            coordinator,
            *commit_command(
                bytes([number]) * ID_BYTES,
                (kv.check_command(key.encode(), version=0),),
                deadline_ms=2**62,
                participants=(participant,),
            ),
        )
    assert len(world.cores[world.leader_address(key)].serving.served[coordinator].engine.transactions.decisions) == 1


def test_a_transaction_without_an_ack_has_no_headroom_and_leaves_no_lock() -> None:
    full = FullCluster()
    low, high = keys_in(full.world, 0, 7)
    (error,) = full.finish(Steps(full.client).incr(low).set(high, bytes(300)).commit())
    assert isinstance(error, OutOfMemory)
    assert (is_settled(full.world), full.world.value(low)) == (True, 0)


def test_a_late_copy_of_a_declined_commit_is_not_applied() -> None:
    full = FullCluster()
    world, (low, high) = full.world, keys_in(full.world, 0, 7)
    full.finish(Steps(full.client).incr(low, high).set(f"{{{high}}}new", bytes(300)).commit())
    address, request = next(one for one in full.client.requests if has(COMMIT)(one[1]))
    full.client.call(Commands.delete, "ballast")
    world.run(0.2)
    world.send(address, full.client, encode(request), is_to_node=True)
    world.run(0.2)
    assert (world.value(low), world.value(high)) == (0, 0)


def test_a_declined_copy_of_a_logged_commit_is_not_answered_before_its_steps_are_in_place() -> None:
    """The node has become full between the two copies, and the session gives the second the vote of the first."""
    full = FullCluster()
    world, (participant, coordinator) = full.world, led_apart(full.world, 2)
    low, high = keys_in(world, participant, coordinator, prefix="new")
    for core in world.cores.values():
        core.serving.components.memory.limits = MemoryLimits(max_memory_bytes=10**9)
    full.client.incr(f"{{{high}}}other")  # opens the session
    queue, _ = queue_in(full.client, participant)  # with a message there, the commit waits for the participant
    world.run(0.2)
    # The second copy waits for memory before it is declined, so a round of replication has to take longer than that.
    world.peer_fate = lambda address, frame: DROP if type(decode(frame)) is TransactionCommands else 0.6 * WAIT_S_MAX
    running = Steps(full.client).incr(low, high).produce(queue, 1).commit()
    leader = world.cores[world.leader_address(high)]
    replica = leader.serving.served[coordinator]
    while not (full.client.sent_operations(COMMIT) and replica.log.last > replica.commit):
        world.run(0.002)
    leader.serving.components.memory.limits = MemoryLimits(max_memory_bytes=1)
    address, request = next(one for one in full.client.requests if has(COMMIT)(one[1]))
    world.send(address, full.client, encode(request), is_to_node=True)
    world.run(3 * WAIT_S_MAX)
    assert (world.value(high), running.is_done) == (1, False)
    world.peer_fate = lambda address, frame: PEER_DELAY_S
    assert (full.finish(running), world.value(low)) == ([None], 1)


# -- a full disk


def commit_on(node: StoredNode, *steps: Command) -> None:
    """Run the flow of the client against a node."""
    placed = [(partition_of(key_slot(step[1]), PARTITIONS), step) for step in steps]
    flow, results = commit(placed, partial(node.rng.randbytes, ID_BYTES)), None
    while True:
        try:
            step: Any = flow.send(results)
        except StopIteration:
            return
        replies = []
        for partition, command in (step.call if isinstance(step, BackgroundStep) else step).parts:
            reply = node.ask(command, partition=partition)
            if reply == "nothing":  # the participants have yet to finish
                node.wait(0.1)
                reply = node.answers[node.asked]
            replies.append(OutOfDisk("refused") if reply is Refusal.OUT_OF_DISK else reply)
        results = replies


@pytest.mark.source_only
def test_a_new_worker_empties_its_queue_although_the_disk_is_full() -> None:
    node, shard, group, client = StoredNode(), b"{orders/0}", b"default", bytes(16)
    keys = [b"order:%d" % number for number in range(8)]
    declaring = (queue_commands.DECLARE, shard, given_of()), (queue_commands.CREATE_GROUP, shard, group)
    producing = queue_commands.produce_command(shard, tuple([(key, b"", b"") for key in keys]))
    for command in (*declaring, producing, *[kv.set_command(key, b"\x01") for key in keys]):
        node.ask(command)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WriteAheadLog, "space", lambda _: (10, 1_000))
        node.wait(5.0)  # at first, the node expects whoever has taken the space to free it
        assert [type(node.ask(command)) for command in declaring] == [tuple, bool]
        assert node.ask((queue_commands.CREATE_GROUP, shard, b"new")) == Refusal.OUT_OF_DISK
        for key in keys:
            with pytest.raises(OutOfDisk):
                commit_on(
                    node, *[kv.check_command(other, version=0) for other in (b"a", b"b", b"c")], kv.incr_command(key, 1)
                )
        for number, token, *_, key in node.ask(consume_command(shard, group, (client, b"me"), request=1, count=8)):
            commit_on(node, kv.delete_command(key), (queue_commands.ACK, shard, group, client, ((number, token),)))
        node.wait(0.2)
    assert node.ask((QUEUE_STATS, shard, group))[:4] == (0, 0, len(keys), 0)
    assert node.core.data.serving.replica_manager.memory.footprint.entries == 0
