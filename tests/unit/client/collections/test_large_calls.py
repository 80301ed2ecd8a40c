"""Calls on more members than one command takes are atomic. Three nodes run in simulated time."""

from dataclasses import replace

import pytest

from gimmal.client.collections.parts import DIVISIBLE
from gimmal.errors import FeatureNotEnabled, InvalidArgument, TooLarge, WrongType
from gimmal.store.members import GET_MEMBERS
from gimmal.store.transactions.commands import COMMIT
from gimmal.version import FEATURE_LEVEL, OLDEST_LEVEL
from gimmal.wire import limits
from tests.harness.cluster.awaited import SimulatedClient, run
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas

pytestmark = pytest.mark.slow

NAMES = [str(number) for number in range(2 * limits.MEMBERS_MAX + 1)]
COUNT = len(NAMES)
WRITES = {
    "sadd": (lambda db, **options: db.sadd("k", *NAMES, **options), "scard", "srem"),
    "hset": (lambda db, **options: db.hset("k", mapping=dict.fromkeys(NAMES, 1), **options), "hlen", "hdel"),
    "zadd": (lambda db, **options: db.zadd("k", dict.fromkeys(NAMES, 1), **options), "zcard", "zrem"),
    "rpush": (lambda db, **options: db.rpush("k", *NAMES, **options), "llen", None),
    "lpush": (lambda db, **options: db.lpush("k", *NAMES, **options), "llen", None),
}


class Scene:
    def __init__(self, level=FEATURE_LEVEL):
        self.world = QueueWorld(table=replace(three_replicas(1), level=level))
        self.client = self.world.client()
        self.db = SimulatedClient(self.client)

    def __call__(self, call):
        return run(self.world, call)

    def writes(self):
        return self.client.sent_commands(COMMIT, *DIVISIBLE)


@pytest.mark.parametrize("level", [OLDEST_LEVEL, FEATURE_LEVEL])
@pytest.mark.parametrize("name", WRITES)
def test_a_large_write_is_one_operation_with_the_result_of_the_whole(name, level):
    (write, count, remove), do = WRITES[name], Scene(level)
    assert do(write(do.db, ttl=60)) == COUNT
    assert (len(do.writes()), do(getattr(do.db, count)("k"))) == (1, COUNT)
    assert 0 < do(do.db.ttl("k")) <= 60
    if remove:
        assert do(getattr(do.db, remove)("k", "missing", *NAMES[1:], NAMES[1])) == COUNT - 1
        assert len(do.writes()) == 2
    else:
        assert do(do.db.lrange("k", 0, -1)) == (NAMES if name == "rpush" else NAMES[::-1])


@pytest.mark.parametrize("name", WRITES)
def test_a_key_of_another_kind_refuses_it(name):
    (write, _, _), do = WRITES[name], Scene()
    do(do.db.set("k", 1))
    with pytest.raises(WrongType, match="key 'k'"):
        do(write(do.db))
    assert do(do.db.get("k")) == 1


def test_a_large_append_adds_each_item_once_and_leaves_no_gap():
    do = Scene()
    with pytest.raises(InvalidArgument, match="gap"):
        do(do.db.rpush("k", *NAMES, offset=1))
    do(do.db.rpush("k", *NAMES[:1_000], offset=0))
    do(do.db.rpush("k", *NAMES[1_000:1_500], offset=1_000))
    assert [do(do.db.rpush("k", *NAMES, offset=0)) for _ in range(2)] == [COUNT, 0]
    assert do(do.db.lrange("k", 0, -1)) == NAMES
    earlier = Scene(OLDEST_LEVEL)
    with pytest.raises(FeatureNotEnabled):
        earlier(earlier.db.rpush("k", *NAMES, offset=0))


@pytest.mark.parametrize(("level", "reads"), [(OLDEST_LEVEL, 4), (FEATURE_LEVEL, 1)])
def test_a_large_read_is_one_command_and_goes_in_parts_during_an_upgrade(level, reads):
    do, fields = Scene(level), dict.fromkeys(NAMES, bytes(3_000))
    do(do.db.hset("k", mapping=fields))
    assert do(do.db.hmget("k", [*NAMES, "missing"])) == [*fields.values(), None]
    assert len(do.client.sent_commands(GET_MEMBERS)) == reads


@pytest.mark.parametrize("level", [OLDEST_LEVEL, FEATURE_LEVEL])
def test_a_transaction_reads_and_writes_as_many(level):
    async def move(tx):
        assert all(await tx.smismember("k", NAMES))
        tx.srem("k", *NAMES[1:])
        tx.rpush("list", *NAMES)
        return await tx.smismember("k", NAMES[::-1])

    do = Scene(level)
    do(do.db.sadd("k", *NAMES))
    assert do(do.db.transact(move)) == [False] * (COUNT - 1) + [True]
    assert do(do.db.lrange("list", 0, -1)) == NAMES


def test_a_write_that_does_not_fit_leaves_no_part_in_a_transaction():
    async def fill(tx):
        tx.rpush("other", *range(limits.ATOMIC_MAX))
        with pytest.raises(TooLarge):
            tx.rpush("k", *range(limits.ATOMIC_MAX))

    do = Scene()
    do(do.db.transact(fill))
    assert (do(do.db.llen("k")), do(do.db.llen("other"))) == (0, limits.ATOMIC_MAX)
    with pytest.raises(TooLarge, match="several calls"):
        do(do.db.rpush("k", *[bytes(10_000)] * 2_000))
