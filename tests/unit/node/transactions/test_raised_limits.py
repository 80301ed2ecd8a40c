"""Large transactions and large members between a client and nodes."""

import pytest

from gimmal.store.transactions.commands import COMMIT
from gimmal.wire import commands, limits
from gimmal.wire.codec import encode
from gimmal.wire.messages import Message, Reply, Request
from tests.harness.cluster.awaited import SimulatedClient, run
from tests.harness.cluster.fake_network import three_nodes
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.transactions import has, keys_in

pytestmark = pytest.mark.slow


def cluster() -> tuple[QueueWorld, list[Message]]:
    """Return a cluster, and a list that gets its messages."""
    world, messages = QueueWorld(table=three_nodes(4)), list[Message]()

    def record(address: str, message: Message) -> float:
        messages.append(message)
        return 0.001

    world.fate = record
    return world, messages


@pytest.mark.source_only
def test_a_range_of_large_members_is_removed_in_small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MEMBER_BYTES_MAX", 10)
    world, messages = cluster()
    db = SimulatedClient(world.client())
    run(world, db.zadd("k", {f"{number:10}": number for number in range(20)}))
    messages.clear()
    assert run(world, db.zremrangebyrank("k", 1, 18)) == 18
    assert sum(isinstance(one, Request) for one in messages) > 3
    assert list(map(int, run(world, db.zrange("k", 0, -1)))) == [0, 19]


def test_a_loop_of_pops_does_not_fetch_the_popped_members_each_time() -> None:
    world, messages = cluster()
    db, names = SimulatedClient(world.client()), [f"{number:2000}" for number in range(50)]

    async def pop_all() -> None:
        await db.zadd("k", dict.fromkeys(names, 1))
        async with db.transaction() as tx:
            for name in names:
                assert await tx.zrange("k", 0, 0) == [name]
                tx.zrem("k", name)

    run(world, pop_all())
    assert 1 < sum(len(encode(one)) for one in messages if isinstance(one, Reply)) / sum(map(len, names)) < 5


def test_a_client_does_not_repeat_a_large_commit_while_the_node_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "_SLOW_STEP_S", 25 * commands._SLOW_STEP_S)  # as for 25,000 steps
    world, commits = cluster()[0], list[Message]()

    def delay(address: str, message: Message) -> float:
        commits.extend(filter(has(COMMIT), [message]))
        return 3.0 if has(COMMIT)(message) else 0.001

    world.fate = delay
    db, (participant, coordinator) = SimulatedClient(world.client()), keys_in(world, 0, 3)

    async def commit() -> None:
        async with db.transaction() as tx:
            tx.incr(participant)  # which has to hold its lock meanwhile
            tx.sadd(coordinator, *map(str, range(1_000)))
            tx.sadd(coordinator, "more")

    run(world, commit())
    assert len(commits) == 1
