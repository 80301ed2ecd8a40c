"""Large transactions and large members between a client and nodes, also before feature level 2."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from gimmal.errors import FeatureNotEnabled
from gimmal.store.transactions.commands import COMMIT
from gimmal.wire import commands, limits
from gimmal.wire.codec import encode
from gimmal.wire.commands import excess_at_level_1
from gimmal.wire.messages import Message, Reply, Request
from tests.harness.cluster.awaited import SimulatedClient, run
from tests.harness.cluster.fake_network import three_nodes
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.transactions import engines, has, is_settled, keys_in

pytestmark = pytest.mark.slow


def cluster(*, level: int = 2, max_level: int = 2, partitions: int = 4) -> tuple[QueueWorld, list[Message]]:
    """Return a cluster, and a list that gets its messages."""
    table, messages = three_nodes(partitions), list[Message]()
    nodes = tuple(row._replace(max_level=max_level) for row in table.nodes)
    world = QueueWorld(table=replace(table, nodes=nodes, level=level))

    def record(address: str, message: Message) -> float:
        messages.append(message)
        return 0.001

    world.fate = record
    return world, messages


async def large_member(db: SimulatedClient) -> None:
    await db.sadd("k", "small", bytes(1_025))


async def large_member_in_a_step(db: SimulatedClient) -> None:
    async with db.transaction() as tx:
        tx.zincrby("k", 1, bytes(1_025))


async def many_steps(db: SimulatedClient) -> None:
    async with db.transaction() as tx:
        tx.sadd("k", *map(str, range(1_000)))
        tx.sadd("k", "more")


async def many_partitions(db: SimulatedClient) -> None:
    async with db.transaction() as tx:
        for key in keys_in(db.client.world, *range(34)):
            tx.incr(key)


@pytest.mark.parametrize("write", [large_member, large_member_in_a_step, many_steps, many_partitions])
@pytest.mark.parametrize("max_level", [1, 2])
def test_the_earlier_limits_hold_until_level_2(
    write: Callable[[SimulatedClient], Awaitable[None]], max_level: int
) -> None:
    world, messages = cluster(level=1, max_level=max_level, partitions=64)

    async def refused() -> None:
        with pytest.raises(FeatureNotEnabled, match="features --enable 2"):
            await write(SimulatedClient(client))

    client = world.client()
    run(world, refused())
    world.run(0.1)
    assert is_settled(world)
    assert not any(engine.keys.records for engine in engines(world))
    sent = [command for one in messages if isinstance(one, Request) for *_, command in one.operations]
    assert any(map(excess_at_level_1, sent)) == (max_level == 2), "a node of 0.2.0 must not get it"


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
