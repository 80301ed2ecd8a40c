"""Transactions of real clients and nodes, with a simulated network. The highest of eight partitions is 7."""

from contextlib import AbstractContextManager

import pytest

from gimmal.client.calls.commands import Commands
from gimmal.client.core.calls import Call, GatherCall
from gimmal.client.core.read_cache import CachedRead
from gimmal.client.keys.watch import wait_for_records
from gimmal.errors import Conflict, InvalidArgument, NotAnInteger, OperationTimeout, OutOfMemory, QueueFull, StaleLease
from gimmal.node.data.group_work import GroupWork
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.transactions.lock_waits import LockWaits
from gimmal.store import keys as kv
from gimmal.store.transactions.commands import ABORT, COMMIT, PREPARE, commit_command, prepare_command
from gimmal.types import Incarnation
from gimmal.wire import limits
from gimmal.wire.codec import decode
from gimmal.wire.messages import Refusal
from gimmal.wire.replication_messages import AppendAck
from tests.changes import changed
from tests.harness.cluster.queue_world import Interrupt, QueueClient, QueueWorld, RunningFlow, payloads
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, delaying, engines, has, is_settled, keys_in, without_early_return
from tests.harness.commands import delete_prefix_command
from tests.harness.counts import Counts


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(8))


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


def values(world: QueueWorld, *keys: str) -> list[int]:
    return [world.value(key) for key in keys]


def leader_of(world: QueueWorld, partition: int) -> str:
    return world.table.partitions[partition].leader or ""


def abandon_after_prepare(world: QueueWorld, steps: Steps) -> None:
    """Let a client end between its PREPAREs and its COMMIT."""
    world.fate = delaying(COMMIT)
    running = steps.commit()
    world.run(0.05)
    assert running.call is not None
    steps.client.core.forget(running.call)
    steps.client.running_flows.clear()
    world.fate = lambda address, message: 0.001
    assert not is_settled(world)


def without_commits(world: QueueWorld, partition: int) -> AbstractContextManager[None]:
    """Drop the acknowledgements for the leader of a partition, so that it logs entries and cannot commit them."""
    deliver, leader = world._send_to_node, leader_of(world, partition)

    def without_acks(address: str, member: Incarnation, frame: bytes) -> None:
        if member.name != leader or not isinstance(decode(frame), AppendAck):
            deliver(address, member, frame)

    return changed(((world, "_send_to_node", lambda _: without_acks),))


def test_a_decision_is_forgotten_only_after_the_reply_and_without_a_further_call(
    world: QueueWorld, client: QueueClient
) -> None:
    keys = keys_in(world, 0, 7)
    running = Steps(client).incr(*keys).commit()
    while not running.is_done:
        world.run(0.001)
    coordinator = world.cores[world.leader_address(keys[1])].serving.served[7]
    assert coordinator.engine.transactions.decisions
    assert coordinator.commit == coordinator.log.last, "no FORGET is on its way"
    world.run(1.0)
    assert is_settled(world)


def test_keys_and_messages_are_in_place_when_the_commit_returns(world: QueueWorld, client: QueueClient) -> None:
    keys, tasks, receipts = keys_in(world, 0, 1, 2, 7), client.queue("tasks"), client.queue("receipts")
    tasks.now(tasks.produce("pay"))
    (message,) = tasks.now(tasks.consume())
    waiting = receipts.consume(timeout=5.0)
    world.run(0.1)
    running = Steps(client).incr(*keys).produce("receipts", "paid").ack(message).commit()
    while not running.is_done:
        world.run(0.0005)
    assert (running.result(), values(world, *keys)) == (None, [1, 1, 1, 1])
    assert payloads(receipts.now(waiting)) == ["paid"]
    assert tasks.counts() == Counts(completed=1)
    assert not client.at.unsettled([message._receipt])
    assert is_settled(world)


def test_one_partition_needs_one_entry(world: QueueWorld, client: QueueClient) -> None:
    running = Steps(client).incr("{a}1", "{a}2").commit()
    world.run(0.1)
    running.result()
    assert [code for code, *_ in client.sent_commands(PREPARE, COMMIT)] == [COMMIT]
    assert values(world, "{a}1", "{a}2") == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("last", [0, 7], ids=["participant", "coordinator"])
@pytest.mark.parametrize("error", [Conflict, NotAnInteger, QueueFull])
def test_an_error_in_the_last_step_applies_none(
    world: QueueWorld, client: QueueClient, last: int, error: type[Exception]
) -> None:
    keys, (text,) = keys_in(world, 0, 3, 7), keys_in(world, last, prefix="text")
    full = client.queue(f"{{{text}}}", max_length=1)
    client.call(Commands.set, text, "text")
    full.now(full.produce("first"))
    steps = Steps(client).incr(*keys).produce("receipts", "paid")
    if error is Conflict:
        steps.check(text, 0)
    elif error is NotAnInteger:
        steps.incr(text)
    else:
        steps.produce(f"{{{text}}}", "second")
    running = steps.commit()
    world.run(0.2)
    with pytest.raises(error, match=f"{text}.* in a transaction: .*nothing was applied"):
        running.result()
    assert values(world, *keys) == [0, 0, 0]
    assert client.queue("receipts").counts() == Counts()
    assert is_settled(world)


@pytest.mark.slow
@pytest.mark.parametrize("last", [0, 7], ids=["participant", "coordinator"])
def test_a_full_node_applies_no_step(last: int) -> None:
    limits = dict.fromkeys(("n1", "n2", "n3"), MemoryLimits(max_memory_bytes=100_000))
    world = QueueWorld(table=three_replicas(8), memory=limits)
    keys, (large,) = keys_in(world, 0, 3, 7), keys_in(world, last, prefix="large")
    running = Steps(world.client()).incr(*keys).set(large, bytes(100_000)).commit()
    world.run(3.0)
    assert isinstance(running.error(), OutOfMemory)
    assert values(world, *keys) == [0, 0, 0]
    assert [engine.keys.footprint.size_bytes for engine in engines(world)] == [0] * 24


def test_a_prepare_with_an_outdated_check_is_not_logged(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    client.incr(low)
    world.run(0.05)
    replica = world.cores[world.leader_address(low)].serving.served[0]
    version = replica.log.last
    current = Steps(client).check(low, version).incr(low, high).commit()
    world.run(0.1)
    last, outdated = replica.log.last, Steps(client).check(low, version).incr(low, high).commit()
    world.run(0.1)
    assert (current.result(), type(outdated.error()), replica.log.last) == (None, Conflict, last)


def test_no_write_waits_for_the_retry_of_a_prepare(world: QueueWorld, client: QueueClient) -> None:
    Steps(client).incr(*keys_in(world, 0, 7)).commit()
    world.run(0.1)
    ((address, request),) = [(address, request) for address, request in client.requests if has(PREPARE)(request)]
    leader = world.cores[address]
    leader.receive(client.identity, request, world.instant())
    assert leader.serving.served[0].uncommitted_bytes, "it is logged"
    assert not leader.serving.components.transactions.lock_waits.pending_locks


def test_a_message_commits_one_transaction(world: QueueWorld, client: QueueClient) -> None:
    keys, tasks = keys_in(world, 0, 7), client.queue("tasks")
    tasks.now(tasks.produce("pay"))
    (message,) = tasks.now(tasks.consume())
    both = [Steps(client).incr(*keys).ack(message).commit() for _ in range(2)]
    world.run(0.5)
    assert {type(running.failed) for running in both} == {type(None), StaleLease}
    assert values(world, *keys) == [1, 1]


def test_a_deleted_queue_is_declared_again(world: QueueWorld, client: QueueClient) -> None:
    tasks = client.queue("tasks")
    tasks.declare()
    world.lose(b"{tasks/0}")
    tasks.now(Steps(client).incr(*keys_in(world, 0, 7)).produce("tasks", 1).commit())
    assert (tasks.counts(), values(world, *keys_in(world, 0, 7))) == (Counts(pending=1), [1, 1])


def test_the_keys_of_a_lost_client_are_unchanged_and_free_within_3_s(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    other = world.client()
    abandon_after_prepare(world, Steps(client).incr(low, high))
    read, stale, write = other.get(low), other.get_any(low), other.incr(low)
    world.run(1.5)
    assert (read.is_done, write.is_done, stale.result()) == (False, False, None)
    status = world.cores[world.leader_address(low)].status()
    assert (status["transactions_prepared"], status["transactions_oldest_s"]) == (1, 1)
    world.run(0.8)
    assert (read.result(), write.result(), world.value(high)) == (None, 1, 0)
    assert is_settled(world)


def test_a_new_leader_frees_the_keys_of_a_lost_client(world: QueueWorld, client: QueueClient) -> None:
    abandon_after_prepare(world, Steps(client).incr(*keys_in(world, 0, 7)))
    world.kill(leader_of(world, 0))
    world.run(4.0)
    assert is_settled(world)


@pytest.mark.slow
def test_a_commit_after_the_deadline_fails_and_a_later_attempt_has_more_time(
    world: QueueWorld, client: QueueClient
) -> None:
    keys = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 3.0)
    running = Steps(client).incr(*keys).commit(timeout=30.0)
    world.run(10.0)
    assert (running.result(), values(world, *keys)) == (None, [1, 1])
    prepares = client.sent_commands(PREPARE)
    assert [hold_ms for _, _, _, hold_ms, _, _ in prepares] == [2_000, 2_000, 4_000]
    assert len({command[1] for command in prepares}) == 3


def test_a_timeout_names_the_attempts_that_were_too_late(world: QueueWorld, client: QueueClient) -> None:
    world.fate = delaying(COMMIT, 3.0)
    running = Steps(client).incr(*keys_in(world, 0, 7)).commit(timeout=5.0)
    world.run(10.0)
    assert "TOO_LATE" in str(running.error())


def test_a_commit_without_a_reply_is_not_aborted(world: QueueWorld, client: QueueClient) -> None:
    keys = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.7)
    running = Steps(client).incr(*keys).commit(timeout=0.5)
    world.run(1.0)
    error = running.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied
    assert (client.sent_operations(ABORT), values(world, *keys)) == ([], [1, 1])


def test_a_timeout_before_the_commit_has_applied_nothing(world: QueueWorld, client: QueueClient) -> None:
    world.fate = delaying(PREPARE)
    running = Steps(client).incr(*keys_in(world, 0, 7)).commit(timeout=0.5)
    world.run(1.0)
    error = running.error()
    assert isinstance(error, OperationTimeout)
    assert not error.maybe_applied
    assert "may have been applied" not in str(error)


def test_an_interrupt_before_the_commit_frees_the_keys_at_once(world: QueueWorld, client: QueueClient) -> None:
    elsewhere = next(partition for partition in range(7) if leader_of(world, partition) != leader_of(world, 0))
    keys = keys_in(world, 0, elsewhere, 7)
    silent = world.leader_address(keys[1])
    world.fate = lambda address, message: None if address == silent and has(PREPARE)(message) else 0.001
    running = Steps(client).incr(*keys).commit()
    world.run(0.1)
    assert not is_settled(world)
    running.interrupt(Interrupt())
    world.run(0.1)
    assert isinstance(running.error(), Interrupt)
    assert is_settled(world)


@pytest.mark.slow
@pytest.mark.parametrize("killed", [0, 7], ids=["participant", "coordinator"])
@pytest.mark.parametrize("after_ms", range(1, 13))
def test_a_new_leader_continues_a_transaction(
    world: QueueWorld, client: QueueClient, killed: int, after_ms: int
) -> None:
    keys = keys_in(world, 0, 2, 7)
    running = Steps(client).incr(*keys).commit(timeout=10.0)
    world.run(after_ms * 0.00085)
    world.kill(leader_of(world, killed))
    world.run(4.0)
    assert (running.result(), values(world, *keys)) == (None, [1, 1, 1])
    assert is_settled(world)


def test_a_participant_has_finished_only_when_its_finish_has_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    world = without_early_return(monkeypatch)
    client = world.client()
    keys = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.1)
    running = Steps(client).incr(*keys).commit()
    world.run(0.05)
    with without_commits(world, 0):
        world.run(0.5)
        assert (running.is_done, values(world, *keys)) == (False, [0, 1])
    world.run(3.0)
    assert (running.result(), values(world, *keys)) == (None, [1, 1])


def test_a_commit_that_is_logged_in_time_and_commits_late_is_not_aborted(
    world: QueueWorld, client: QueueClient
) -> None:
    keys = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 1.8)
    running = Steps(client).incr(*keys).commit(timeout=30.0)
    world.run(1.7)
    with without_commits(world, 7):
        world.run(0.7)  # the participant asks for the outcome after its deadline of 2 s
        assert values(world, *keys) == [0, 0]
    world.run(3.0)
    assert (running.result(), values(world, *keys)) == (None, [1, 1])


def test_a_commit_and_reads_wait_for_a_slow_participant(monkeypatch: pytest.MonkeyPatch) -> None:
    world = without_early_return(monkeypatch)
    client = world.client()
    low, high = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.1)
    running = Steps(client).incr(low, high).commit()
    world.run(0.05)
    slow = world.leader_address(low)
    deliver = world._send_to_node
    world._send_to_node = lambda address, member, frame: (  # type: ignore[method-assign]
        None if frame[1] == 135 and member.name == world.cores[slow].name else deliver(address, member, frame)
    )
    world.run(0.35)
    read = client.get(low)
    world.run(0.5)
    assert (running.is_done, read.is_done, values(world, low, high)) == (False, False, [0, 1])
    del world._send_to_node
    world.run(0.4)
    assert (running.result(), read.result()) == (None, 1)
    assert is_settled(world)


@pytest.mark.slow
def test_transactions_on_the_same_keys_neither_deadlock_nor_lose_a_write(world: QueueWorld) -> None:
    clients, keys = [world.client() for _ in range(3)], keys_in(world, *range(8))
    tasks = clients[0].queue(f"{{{keys[3]}}}")  # so the coordinator is not the highest partition
    tasks.now(tasks.produce_many(range(6)))
    messages = tasks.now(tasks.consume(most=6))
    world.fate = lambda address, message: world.rng.uniform(0.001, 0.003)
    running = [Steps(client).incr(*keys).commit() for client in clients * 2]
    running += [Steps(clients[0]).incr(*keys).ack(message).commit() for message in messages]
    plain = [client.incr(key) for client in clients for key in keys]
    world.run(1.5)  # less than a deadline
    assert [one.result() for one in running] == [None] * 12
    assert all(one.result() for one in plain)
    assert values(world, *keys) == [15] * 8
    assert not any(client.core.counters["overloaded"] for client in clients), "writes wait behind a proposed PREPARE"


def test_a_commit_at_a_low_coordinator_waits_for_no_transaction_that_waits_for_it(
    world: QueueWorld, client: QueueClient
) -> None:
    low, high = keys_in(world, 0, 7)
    tasks = client.queue(f"{{{low}}}")
    tasks.now(tasks.produce("pay"))
    (message,) = tasks.now(tasks.consume())
    world.fate = delaying(COMMIT, 0.1)
    running = [Steps(client).incr(low, high).ack(message).commit(), Steps(client).incr(low, high).commit()]
    world.run(1.5)  # less than a deadline
    assert ([one.result() for one in running], values(world, low, high)) == ([None, None], [2, 2])


@pytest.mark.slow
def test_two_slow_transactions_on_ten_keys_both_commit() -> None:
    world = QueueWorld(table=three_replicas(16))
    clients, keys = [world.client(), world.client()], keys_in(world, *range(10))
    world.fate = lambda address, message: world.rng.uniform(0.14, 0.16)  # 0.3 s for each write
    running = [Steps(client).incr(*keys).commit(timeout=60.0) for client in clients]
    while not all(one.is_done for one in running):
        world.run(1.0)
    assert ([one.result() for one in running], values(world, *keys)) == ([None, None], [2] * 10)


def test_a_group_key_keeps_the_order_of_transaction_and_produce(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    tasks = client.queue(f"{{{low}}}")
    tasks.declare()
    world.fate = delaying(COMMIT, 0.3)
    running = Steps(client).produce(f"{{{low}}}", "first", "message group").incr(high).commit()
    world.run(0.1)
    second, other = tasks.produce("second", group_key="message group"), tasks.produce("other")
    world.run(0.1)
    assert (second.is_done, other.is_done) == (False, True)
    world.run(0.3)
    assert (running.result(), payloads(tasks.now(tasks.consume(most=3)))) == (None, ["other", "first"])


@pytest.mark.slow
@pytest.mark.parametrize("commits", [True, False])
def test_a_key_that_expires_under_a_lock_is_removed_afterwards(
    world: QueueWorld, client: QueueClient, commits: bool
) -> None:
    low, high = keys_in(world, 0, 7)
    client.call(Commands.set, low, 5, 0.2)
    world.run(0.05)
    world.fate = delaying(COMMIT, 0.5)
    Steps(client).incr(low).check(high, 0 if commits else 1).commit()
    world.run(0.4)
    stale = client.get_any(low)
    world.run(0.05)
    assert (world.value(low), stale.result()) == (5, 5)
    world.run(0.3)
    assert not any(engine.keys.records for engine in engines(world))


@pytest.mark.slow
def test_a_locked_key_is_evicted_only_afterwards() -> None:
    limits = dict.fromkeys(("n1", "n2", "n3"), MemoryLimits(max_entries=3, policy="lru"))
    world = QueueWorld(table=three_replicas(8), memory=limits)
    client, (low, high) = world.client(), keys_in(world, 0, 7)

    def fill(first: int) -> None:
        for number in range(first, first + 5):
            client.incr(f"{{{low}}}{number}")
            world.run(0.06)

    client.incr(low)
    world.run(0.05)
    abandon_after_prepare(world, Steps(client).incr(low, high))
    fill(0)
    assert world.value(low) == 1
    world.run(2.0)
    fill(5)
    assert world.value(low) == 0


@pytest.mark.source_only
def test_a_write_that_is_logged_behind_a_lock_is_applied_by_its_retry(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    client.incr(low)
    world.run(0.1)
    with changed(((LockWaits, "add_pending", lambda _: lambda *_: None),)):
        running = Steps(client).incr(low, high).commit()
        client.flush()  # in one turn, the PREPARE would be sent last
        write = client.incr(low)
        world.run(1.5)
    assert client.core.counters["overloaded"], "the log has refused the write"
    assert (running.result(), write.result()) == (None, 3)


def test_delete_prefix_waits_for_a_lock(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.3)
    Steps(client).incr(low, high).commit()
    world.run(0.1)
    deleted = client.call(lambda _: Call([(0, delete_prefix_command(b"k"))], list))
    world.run(0.4)
    assert (deleted.result()[0][2], world.value(low)) == (1, 0)


def test_a_transaction_wakes_a_watch_and_a_new_watch_waits_for_it(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)

    def watch(key: str, version: int) -> RunningFlow:
        return RunningFlow(client, wait_for_records(world.commands, {key: version}, 5.0), 5.0, 5.0)

    before = watch(low, 0), watch(high, 0)
    world.fate = delaying(COMMIT, 0.3)
    Steps(client).incr(low, high).commit()
    world.run(0.1)
    during = watch(low, 99)
    world.run(0.1)
    assert not any(one.is_done for one in (*before, during))
    world.run(0.2)
    assert [record[-1] for one in (*before, during) for record in one.result().values()] == [1, 1, 1]


def test_a_refused_retry_of_a_commit_does_not_hide_that_it_was_applied(world: QueueWorld, client: QueueClient) -> None:
    keys = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.1)
    running = Steps(client).incr(*keys).commit(timeout=3.0)
    world.run(0.05)
    world.fate = lambda address, message: None  # the reply is lost
    world.run(0.5)
    world.fate, world.refuse = lambda address, message: 0.001, lambda number: Refusal.FORBIDDEN
    world.run(3.0)
    error = running.error()
    assert isinstance(error, OperationTimeout)
    assert (error.maybe_applied, values(world, *keys)) == (True, [1, 1])


def test_a_transaction_drops_only_its_keys_from_the_read_cache(world: QueueWorld, client: QueueClient) -> None:
    low, other, high = keys_in(world, 0, 3, 7)
    cache = client.core.read_cache
    cache.is_used = True
    for key in (low, other, high):
        read = client.call(lambda commands: CachedRead(commands.part((kv.GET, key.encode())))).call  # noqa: B023
        assert isinstance(read, CachedRead)
        cache.store(read, world.now, None)
    Steps(client).incr(low, high).commit()
    world.run(0.1)
    assert [cache.find(key.encode(), 0.0) is not None for key in (low, other, high)] == [False, True, False]


def test_transactions_wait_for_the_work_of_consumer_groups(
    world: QueueWorld, client: QueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks = client.queue("tasks")
    for group in (b"a", b"b"):
        tasks.now(tasks.begin(tasks.shards.create_group(group)))
    works: list[int] = []
    add = GroupWork.add
    monkeypatch.setattr(GroupWork, "add", lambda self, replica, work: (works.append(work), add(self, replica, work)))  # type: ignore[func-returns-value]
    tasks.now(Steps(client).produce("tasks", 1).produce("tasks", 2).commit())
    assert (works, tasks.counts("b")) == ([6], Counts(pending=2))


def test_a_leader_refuses_a_partition_that_does_not_exist(world: QueueWorld, client: QueueClient) -> None:
    (key,) = keys_in(world, 0)
    steps = (kv.incr_command(key.encode(), 1),)
    commands = (
        prepare_command(bytes(16), steps, coordinator=8, hold_ms=2_000),
        commit_command(bytes(16), steps, deadline_ms=2**62, participants=(1, 8)),
    )
    outcome = client.call(lambda _: GatherCall([(0, command) for command in commands]))
    world.run(0.1)
    assert [type(error) for error in outcome.result()] == [InvalidArgument] * 2
    assert (world.value(key), is_settled(world)) == (0, True)


def test_a_slow_participant_logs_a_finish_once(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.1)
    Steps(client).incr(low, high).commit()
    world.run(0.05)
    replica = world.cores[world.leader_address(low)].serving.served[0]
    last = replica.log.last
    with without_commits(world, 0):
        world.run(0.9)
        assert (replica.commit, replica.log.last) == (last, last + 1)
    world.run(3.0)
    assert (values(world, low, high), is_settled(world)) == ([1, 1], True)


@pytest.mark.slow
def test_the_search_of_delete_prefix_for_locks_counts_as_a_scan(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    abandon_after_prepare(world, Steps(client).incr(*[f"{{{low}}}{number}" for number in range(500)], high))
    count = limits.SCAN_TURN_MAX // 500 + 20
    client.call(lambda _: GatherCall([(0, delete_prefix_command(b"other"))] * count))
    world.run(0.1)
    assert client.core.counters["overloaded"]
