"""What calls find after a commit has returned, and the order of the messages of transactions."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from gimmal.client.calls import prefixes
from gimmal.client.queues import admin
from gimmal.client.transactions.commit import plan_of
from gimmal.errors import OperationTimeout, TooLarge
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.store.keys import INCR, check_command
from gimmal.store.queues.commands import produce_command
from gimmal.store.transactions.commands import COMMIT, FINISH, ID_BYTES, commit_command
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.commands import step_bytes
from gimmal.wire.component_messages import TransactionCommands
from gimmal.wire.messages import Refusal, Reply, Request
from tests.harness.cluster.fake_network import DROP, PEER_DELAY_S
from tests.harness.cluster.queue_world import Handle, QueueClient, QueueWorld, RunningFlow, payloads
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import (
    Steps,
    delaying,
    has,
    is_settled,
    keys_in,
    led_apart,
    without_early_return,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(8))


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


def lose_finishes(world: QueueWorld, partition: int, seconds: float, *, only_first: bool = False) -> None:
    """Drop the FINISH commands for a partition for some time: of all transactions, or of the first one."""
    until, seen = world.now + seconds, list[bytes]()

    def fate(address: str, frame: bytes) -> float | None:
        message = decode(frame)
        commands = message.commands if isinstance(message, TransactionCommands) else ()
        ids = [command[1] for target, command in commands if (target, command[0]) == (partition, FINISH)]
        seen.extend(ids)
        return DROP if ids and world.now < until and (seen[0] in ids or not only_first) else PEER_DELAY_S

    world.peer_fate = fate


def finished(world: QueueWorld, running: RunningFlow) -> Any:
    while not running.is_done:
        world.run(0.01)
    return running.result()


def queue_in(client: QueueClient, partition: int) -> tuple[str, Handle]:
    (tag,) = keys_in(client.world, partition, prefix="queue")
    queue = client.queue(f"{{{tag}}}")
    queue.declare()
    return f"{{{tag}}}", queue


LATER_CALLS: dict[str, Callable[[QueueClient, Handle], Any]] = {
    "count": lambda client, queue: prefixes.count(b"user", client.core),
    "delete_prefix": lambda client, queue: prefixes.delete(b"user", client.core),
    "purge": lambda client, queue: admin.purge(queue.shards, b"default"),
}


@pytest.mark.parametrize("call", LATER_CALLS)
def test_a_call_after_a_commit_finds_its_steps(world: QueueWorld, client: QueueClient, call: str) -> None:
    low, high = led_apart(world, 2)
    name, queue = queue_in(client, low)
    steps = Steps(client).incr(*keys_in(world, low, prefix="user"), *keys_in(world, high)).produce(name, 1)
    lose_finishes(world, low, 0.5)
    finished(world, steps.commit())
    assert finished(world, queue.begin(LATER_CALLS[call](client, queue))) == 1


@pytest.mark.parametrize("event", ["none", "retry", "transfer", "early transfer"])
def test_a_produce_after_a_commit_follows_its_message(world: QueueWorld, client: QueueClient, event: str) -> None:
    low, high, other = led_apart(world, 3)
    name, queue = queue_in(client, low)
    successor = world.table.partitions[other].leader or ""
    client.is_impatient = True
    lose_finishes(world, low, 1.5 if event == "retry" else 0.7)
    running = Steps(client).produce(name, "first").incr(*keys_in(world, high)).commit()
    if event == "early transfer":  # the COMMIT is in the log, and commits when its leader has stopped serving
        (coordinator,) = [core.serving for core in world.cores.values() if high in core.serving.served]
        while not (client.sent_operations(COMMIT) and coordinator.served[high].uncommitted_bytes):
            world.run(0.0002)
        row = world.table.partitions[high]
        coordinator.transfer_leadership(LeadershipTransfer(high, row.epoch, row.version, successor))
        assert high not in coordinator.served
    if "transfer" in event:
        world.post(0.1, lambda: world.become(world.with_leaders({high: successor})))
    finished(world, running)
    queue.now(queue.produce("second"))
    assert payloads(queue.now(queue.consume(most=2))) == ["first", "second"]


def test_a_commit_that_is_not_in_place_in_time_may_have_been_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    world = without_early_return(monkeypatch)
    client = world.client()
    low, high = led_apart(world, 2)
    keys = keys_in(world, low, high)
    lose_finishes(world, low, 0.7)
    with pytest.raises(OperationTimeout) as raised:
        finished(world, Steps(client).incr(*keys).commit(timeout=0.5))
    world.run(0.5)
    assert (raised.value.maybe_applied, [world.value(key) for key in keys], is_settled(world)) == (True, [1, 1], True)


def test_a_commit_that_waits_for_a_participant_only_delays_later_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The coordinator keeps the replies of all writes that follow the COMMIT in its session."""
    world = without_early_return(monkeypatch)
    client = world.client()
    low, high = led_apart(world, 2)
    (counter,) = keys_in(world, high, prefix="counter")
    lose_finishes(world, low, 0.7)
    running = Steps(client).incr(*keys_in(world, low, high)).commit()
    world.run(0.1)
    patient = [client.incr(counter) for _ in range(limits.SESSION_REPLIES_MAX + 10)]
    impatient = client.incr(counter, timeout=0.3)
    world.run(0.5)
    error = impatient.error()
    assert isinstance(error, OperationTimeout)
    assert (error.maybe_applied, "the oldest: commit" in str(error)) == (False, True)
    finished(world, running)
    world.run(0.2)
    assert [one.result() for one in patient] == list(range(1, world.value(counter) + 1))


def test_a_commit_with_the_number_of_another_write_ends_no_node(world: QueueWorld, client: QueueClient) -> None:
    (key,) = keys_in(world, 7)
    client.incr(key)
    world.run(0.1)
    address, request = next(one for one in client.requests if has(INCR)(one[1]))
    assert isinstance(request, Request)
    commit = commit_command(
        bytes(ID_BYTES), (check_command(key.encode(), version=0),), deadline_ms=2**62, participants=(0,)
    )
    forged = replace(request, operations=((*request.operations[0][:-1], commit),))
    world.send(address, client, encode(forged), is_to_node=True)
    world.run(0.1)
    assert (world.value(key), is_settled(world)) == (1, True)


def test_a_refusal_that_is_handled_twice_aborts_no_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an interrupt, a client handles the same frame again. That is no answer to both copies."""
    world = without_early_return(monkeypatch)
    client = world.client()
    low, high = led_apart(world, 2)
    keys = keys_in(world, low, high)
    client.is_impatient = True
    lose_finishes(world, low, 1.5)
    running = Steps(client).incr(*keys).commit(timeout=1.3)
    world.run(0.1)
    world.fate = delaying(COMMIT)
    world.run(1.0)
    _, (address, resent) = client.sent_operations(COMMIT)
    world.disconnected.add(address)
    refusal = Reply(*world.cores[address].header(), 7, (), (), ((resent[0], int(Refusal.OVERLOADED), "busy"),))
    for _ in range(2):
        client.finished(client.core.receive(address, refusal, world.now))
    world.run(0.7)
    assert [world.value(key) for key in keys] == [1, 1]
    error = running.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied


@pytest.mark.parametrize("second_coordinator", ["key", "queue"])
def test_transactions_on_one_key_deliver_in_the_order_of_their_commits(
    world: QueueWorld, client: QueueClient, second_coordinator: str
) -> None:
    low, middle, high = led_apart(world, 3)
    (name, queue), (key,) = queue_in(client, low if second_coordinator == "key" else middle), keys_in(world, high)
    first = Steps(client).incr(key)
    if second_coordinator == "queue":
        (key,) = keys_in(world, low)
        first.incr(key)
    lose_finishes(world, world.partition(name), 0.5, only_first=True)
    running = [first.produce(name, 1).commit()]
    world.run(0.1)
    assert world.value(key) == 1
    running.append(Steps(client).incr(key).produce(name, 2).commit())
    assert [finished(world, one) for one in running] == [None, None]
    assert payloads(queue.now(queue.consume(most=2))) == [1, 2]


def test_an_undecided_transaction_delays_no_messages_without_its_keys(world: QueueWorld, client: QueueClient) -> None:
    (name, queue), (key, other) = queue_in(client, 0), [f"{{{keys_in(world, 7)[0]}}}{end}" for end in "ab"]
    world.fate = delaying(COMMIT)
    undecided = Steps(client).incr(key).produce(name, "undecided").commit()
    world.run(0.05)
    world.fate = lambda address, message: 0.001
    queue.now(queue.produce("plain"))
    queue.now(Steps(client).incr(other).produce(name, "other key").commit())
    assert (payloads(queue.now(queue.consume(most=3))), undecided.is_done) == (["plain", "other key"], False)


@pytest.mark.source_only
def test_the_keys_that_order_messages_count_for_the_size_of_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a node would refuse the request as malformed."""
    steps = [(0, produce_command(b"{q/0}", ((b"message", b"", b""),))), (1, check_command(bytes(1_000), version=0))]
    monkeypatch.setattr(limits, "TRANSACTION_BYTES_MAX", sum(step_bytes(step) for _, step in steps))
    with pytest.raises(TooLarge):
        plan_of(steps)
