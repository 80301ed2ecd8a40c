"""More transactions than a lock or a node can serve: some time out, and the others keep their rate."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from gimmal.client.core.calls import GatherCall
from gimmal.errors import ClientClosed, FeatureNotEnabled, OperationTimeout, PermissionDenied
from gimmal.node.data.group_work import GroupWork
from gimmal.store import keys as kv
from gimmal.store.transactions.commands import ABORT, COMMIT, PREPARE
from gimmal.wire.messages import Refusal
from tests.changes import changed
from tests.harness.cluster.queue_world import QueueClient, QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, delaying, is_settled, keys_in

HOLDER = bytes(16)


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(8))


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


def lock_for(client: QueueClient, key: str, seconds: float) -> None:
    """Let another transaction hold the lock of a key, and then abort."""
    world, partition = client.world, client.world.partition(key)

    def send(*command: Any) -> None:
        client.call(lambda _: GatherCall([(partition, command)]))
        client.flush()

    send(PREPARE, HOLDER, 7, 8_000, False, ((kv.CHECK, key.encode(), 0),))
    world.run(0.02)
    world.post(seconds, partial(send, ABORT, HOLDER))


def waiting_count(world: QueueWorld) -> int:
    return sum(len(one) for core in world.cores.values() for one in core.serving.leadership.purgatory.waiting.values())


@pytest.mark.parametrize("why", ["not sent", "refused", "not enabled"])
def test_a_commit_that_is_known_not_to_be_applied_frees_its_keys(
    world: QueueWorld, client: QueueClient, why: str
) -> None:
    keys = keys_in(world, 0, 7)
    error = {"not sent": OperationTimeout, "refused": PermissionDenied, "not enabled": FeatureNotEnabled}[why]
    if why != "not sent":
        refusal = Refusal.FORBIDDEN if why == "refused" else Refusal.NOT_ENABLED
        world.refuse = lambda number: (
            refusal if number in [one[0] for _, one in client.sent_operations(COMMIT)] else None
        )
    running = Steps(client).incr(*keys).commit(timeout=0.5)
    if why == "not sent":  # the client gets no CPU time between the reply to its PREPARE and its timeout
        client.running_flows.clear()
        world.run(0.6)
        running.proceed()
    world.run(0.1)
    assert isinstance(running.error(), error)
    assert (is_settled(world), [world.value(key) for key in keys]) == (True, [0, 0])


def test_a_waiter_that_cannot_finish_in_time_takes_no_lock(world: QueueWorld, client: QueueClient) -> None:
    hot, high = keys_in(world, 0, 7)
    lock_for(client, hot, 0.99)
    client.get(hot, timeout=30.0)  # its deadline must not count for a PREPARE that leaves with it
    Steps(client).incr(hot, high).commit(timeout=1.0)
    world.run(0.1)
    patient = Steps(client).incr(hot, high).commit()
    world.run(1.0)
    first = client.sent_operations(PREPARE)[1][1]
    leader = world.cores[world.leader_address(hot)].serving.served[0]
    assert patient.result() is None
    assert not leader.engine.sessions.write_sessions[first[3]].replies.get(first[0]), "it was not logged"
    assert world.value(hot) == 1


def test_a_timeout_names_the_lock_and_the_attempts(world: QueueWorld, client: QueueClient) -> None:
    hot, high = keys_in(world, 0, 7)
    lock_for(client, hot, 2.0)
    running = Steps(client).incr(f"{{{hot}}}free", hot, high).commit(timeout=1.0)
    world.run(1.1)
    attempts = len({operation[5][1] for _, operation in client.sent_operations(PREPARE)} - {HOLDER})
    assert f"transaction: {attempts}. It has waited for other transactions that lock '{hot}'" in str(running.error())


def test_an_attempt_that_ends_before_it_is_sent_is_a_timeout(world: QueueWorld, client: QueueClient) -> None:
    running = Steps(client).incr(*keys_in(world, 0, 7)).commit(timeout=0.001)
    client.finished(client.core.tick(world.now + 0.002))
    assert isinstance(running.error(), OperationTimeout), "the node is reachable"


def test_a_waiter_gives_up_before_its_other_locks_end(world: QueueWorld, client: QueueClient) -> None:
    low, hot, high = keys_in(world, 0, 3, 7)
    lock_for(client, hot, 2.5)
    running = Steps(client).incr(low, hot, high).commit()
    world.run(2.7)
    assert (running.result(), len(client.sent_operations(COMMIT))) == (None, 1)


def test_a_resent_prepare_waits_once(world: QueueWorld, client: QueueClient) -> None:
    hot, high = keys_in(world, 0, 7)
    lock_for(client, hot, 2.0)
    Steps(client).incr(hot, high).commit()
    world.run(1.2)
    assert (client.core.counters["resent_writes"], waiting_count(world)) == (1, 1)


def test_calls_that_take_no_lock_go_before_waiting_prepares(world: QueueWorld, client: QueueClient) -> None:
    low, hot, high = keys_in(world, 0, 3, 7)
    lock_for(client, hot, 0.1)
    for _ in range(3):
        Steps(client).incr(hot, high).commit()
    world.run(0.02)
    Steps(client).incr(low).set(hot, 100).commit()  # its COMMIT waits for the lock
    world.run(0.02)
    read = client.get(hot)
    world.run(0.2)
    assert (world.value(hot), read.result() in (None, 100)) == (103, True)


def large(client: QueueClient, name: str, *tags: str, count: int = 40) -> RunningFlow:
    return Steps(client).incr(*[f"{{{tag}}}{name}.{index}" for tag in tags for index in range(count)]).commit()


@pytest.mark.source_only
def test_a_large_commit_goes_before_large_prepares(world: QueueWorld, client: QueueClient) -> None:
    leader = world.table.partitions[0].leader
    home = max(number for number, row in enumerate(world.table.partitions) if row.leader == leader)
    tags = keys_in(world, 0, home)
    with changed(((GroupWork, "has_room", lambda _: lambda work: not work._total),)):  # one at a time
        running = [large(client, str(number), *tags) for number in range(12)]
        while not any(one.is_done for one in running):
            world.run(0.001)
        assert len(client.sent_operations(COMMIT)) < 12, "the last PREPAREs still wait"
        world.run(0.2)
    assert [one.result() for one in running] == [None] * 12


@pytest.mark.parametrize("kind", ["hot key", pytest.param("large", marks=pytest.mark.slow)])
def test_a_client_limits_its_transactions_under_way(world: QueueWorld, client: QueueClient, kind: str) -> None:
    low, high = keys_in(world, 0, 7)
    world.fate = delaying(COMMIT, 0.2)
    if kind == "large":
        running, limit = [large(client, str(number), low, high, count=500) for number in range(6)], 4
    else:
        running, limit = [Steps(client).incr(low, high).commit() for _ in range(18)], 16
    bystander = Steps(client).incr(f"{{{low}}}other", high).commit()
    world.run(0.1)
    assert len(client.sent_operations(PREPARE)) == limit + 1
    world.fate = lambda address, message: 0.001
    world.run(0.6)
    assert [one.result() for one in (*running, bystander)] == [None] * (limit + 3)


def test_a_permit_stops_counting_if_its_transaction_is_stuck(world: QueueWorld, client: QueueClient) -> None:
    low, stuck, high = keys_in(world, 0, 3, 7)
    lock_for(client, stuck, 5.0)
    for _ in range(16):  # each has a permit for the lock of `low`, until its COMMIT gets that of `stuck`
        Steps(client).incr(low, stuck).commit(timeout=30.0)
    Steps(client).incr(f"{{{low}}}own", low, high).commit(timeout=30.0)

    def is_sent() -> bool:
        return any(command[2] == 7 for _, (*_, command) in client.sent_operations(PREPARE) if command[1] != HOLDER)

    world.run(1.9)
    assert not is_sent()
    world.run(0.2)
    assert is_sent()


def test_a_transaction_that_waits_in_the_client_queues_again_in_time(world: QueueWorld, client: QueueClient) -> None:
    """Otherwise it could get its permit, and then a lock, without the time to commit."""
    hot, high = keys_in(world, 0, 7)
    lock_for(client, hot, 2.0)
    *_, last = [Steps(client).incr(hot, high).commit(timeout) for timeout in [5.0] * 16 + [0.9]]
    first_attempt = last.call
    world.run(0.7)
    assert (last.is_done, last.call is first_attempt) == (False, False)


@pytest.mark.slow
def test_hot_keys_that_fill_a_write_session_only_delay_transactions(world: QueueWorld, client: QueueClient) -> None:
    """The COMMITs in the partition of the hot keys are in the same session as the PREPAREs that wait there."""
    low, middle, high = keys_in(world, 0, 3, 7)
    hot = [f"{{{middle}}}{number}" for number in range(20)]
    running = [
        Steps(client).incr(key, f"{{{other}}}{key}.{turn}").commit()
        for turn, other in enumerate([high] * 16 + [low])
        for key in hot
    ]
    was_full = False
    while not all(one.is_done for one in running):
        world.run(0.002)
        was_full |= any(session.id and session.waiting for session in client.core._write_sessions.held.values())
    assert (was_full, {one.result() for one in running}) == (True, {None})
    assert [world.value(key) for key in hot] == [17] * len(hot)


def test_transactions_that_wait_in_the_client_end_with_it_or_their_task(world: QueueWorld, client: QueueClient) -> None:
    keys = keys_in(world, 0, 7)
    *_, cancelled, waiting = [Steps(client).incr(*keys).commit() for _ in range(18)]
    assert cancelled.call is not None
    client.core.forget(cancelled.call)
    client.finished(client.core.abort("closed"))
    assert (type(waiting.error()), cancelled.is_done) == (ClientClosed, False)


# -- rates, with nodes 5 ms apart ---------------------------------------------------------------------------------


def rate_of(build: Callable[[Steps, int], Steps], tasks: int, clients: int, timeout: float, seconds: float) -> float:
    """Return the commits per second of tasks that repeat a transaction, after they have run for one timeout."""
    world = QueueWorld(table=three_replicas(8))
    users = [world.client() for _ in range(clients)]
    world.peer_fate = lambda address, frame: 0.005
    running: dict[int, RunningFlow] = {}
    start, count = world.now, 0
    while (elapsed := world.now - start) < timeout + seconds:
        for task in range(min(tasks, 1 + int(tasks * elapsed / timeout))):
            if task not in running or running[task].is_done:
                count += task in running and running[task].failed is None and elapsed > timeout
                running[task] = build(Steps(users[task % clients]), task).commit(timeout)
        world.run(0.005)
    return count / seconds


def shape_of(name: str) -> Callable[[Steps, int], Steps]:
    low, middle, high = keys_in(QueueWorld(table=three_replicas(8)), 0, 4, 7)
    shapes: dict[str, Callable[[Steps, int], Steps]] = {
        "two keys": lambda steps, task: steps.incr(low, f"{{{high}}}{task}"),
        "with a message": lambda steps, task: steps.incr(middle, f"{{{high}}}{task}").produce(f"{{{low}}}", 1),
        "behind a free key": lambda steps, task: steps.incr(f"{{{low}}}{task}", middle, f"{{{high}}}{task}"),
        "one shard": lambda steps, task: steps.incr(f"{{{high}}}{task}").produce(f"{{{low}}}", 1),
        "own shards": lambda steps, task: steps.incr(f"{{{high}}}{task}").produce(f"{{{low}}}{task}", 1),
    }
    return shapes[name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "tasks", "clients"), [("two keys", 400, 1), ("with a message", 400, 1), ("behind a free key", 128, 8)]
)
def test_a_hot_key_keeps_its_rate(shape: str, tasks: int, clients: int) -> None:
    few, many = rate_of(shape_of(shape), 10, 1, 1.0, 3.0), rate_of(shape_of(shape), tasks, clients, 2.0, 3.0)
    assert many >= 0.7 * few > 10


@pytest.mark.slow
def test_transactions_on_distinct_keys_share_a_shard_without_waiting() -> None:
    shared, apart = (rate_of(shape_of(shape), 20, 1, 0.2, 0.2) for shape in ("one shard", "own shards"))
    assert shared >= 0.8 * apart > 100
