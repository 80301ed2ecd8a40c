"""What `expire` and `ttl=` do to a key with and without an expiry: the table in `docs/reference/keys.md`."""

import pytest

from tests.harness.cluster.awaited import SimulatedClient, run
from tests.harness.cluster.queue_world import QueueWorld

pytestmark = pytest.mark.slow

# How the key is created, a write with a time to live of 60 s, and the result for a key with none, 10 s and 600 s.
REPLACES, EXTENDS, KEEPS = [60, 60, 60], [60, 60, 600], [60, 10, 600]
ROWS = {
    "set": (lambda db: db.set("k", 1), lambda db: db.set("k", 2, ttl=60), REPLACES),
    "expire": (lambda db: db.set("k", 1), lambda db: db.expire("k", 60), REPLACES),
    "expire nx": (lambda db: db.set("k", 1), lambda db: db.expire("k", 60, nx=True), KEEPS),
    "expire nx of a list": (lambda db: db.rpush("k", 1), lambda db: db.expire("k", 60, nx=True), KEEPS),
    "incr": (lambda db: db.set("k", 1), lambda db: db.incr("k", ttl=60), KEEPS),
    "hincrby": (lambda db: db.hset("k", "a", 1), lambda db: db.hincrby("k", "b", ttl=60), KEEPS),
    "hset": (lambda db: db.hset("k", "a", 1), lambda db: db.hset("k", "b", 1, ttl=60), EXTENDS),
    "sadd": (lambda db: db.sadd("k", "a"), lambda db: db.sadd("k", "b", ttl=60), EXTENDS),
    "rpush": (lambda db: db.rpush("k", 1), lambda db: db.rpush("k", 2, ttl=60), EXTENDS),
}


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("name", ROWS)
def test_a_call_and_a_step_have_the_effect_of_the_table(name, is_step):
    (create, write, expected), world = ROWS[name], QueueWorld()
    db = SimulatedClient(world.client())

    async def step(tx):
        write(tx)
        return await tx.ttl("k")

    for before, after in zip([None, 10, 600], expected, strict=True):
        run(world, db.delete("k"))
        run(world, create(db))
        if before:
            run(world, db.expire("k", before))
        seen = run(world, db.transact(step) if is_step else write(db))
        assert round(run(world, db.ttl("k")), -1) == after
        assert not is_step or round(seen, -1) == after


def test_a_fixed_window_ends_however_often_it_is_written():
    async def record(tx):
        tx.rpush("calls", "search")
        tx.expire("calls", 10, nx=True)

    world = QueueWorld()
    db, lengths = SimulatedClient(world.client()), []
    assert not run(world, db.expire("calls", 10, nx=True))
    for _ in range(5):
        run(world, db.transact(record))
        lengths.append(run(world, db.llen("calls")))
        assert not run(world, db.expire("calls", 99, nx=True))
        world.run(4)
    assert lengths == [1, 2, 3, 1, 2]
