"""A client that sends PREPARE, COMMIT and ABORT without following the protocol."""

from random import Random

import pytest

from gimmal.client.core.calls import GatherCall
from gimmal.store import keys as kv, members
from gimmal.store.collection import SET
from gimmal.store.queues.commands import produce_command
from gimmal.store.queues.shard_keys import shard_key
from gimmal.store.transactions.commands import ABORT, ID_BYTES, commit_command, prepare_command
from gimmal.types import Command
from gimmal.wire import limits
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, is_settled, keys_in

pytestmark = pytest.mark.slow

_PARTITIONS = 0, 1, 2


def forged(rng: Random, key: bytes) -> Command:
    """Return a command with one of few ids, so that it meets the locks and the decisions of earlier ones."""
    transaction = bytes([rng.randrange(3)]) * ID_BYTES
    choices: list[Command] = [
        kv.check_command(key, version=rng.randrange(2)),
        kv.set_command(key, b"\xa1x", ttl_ms=rng.choice((0, 1, 50))),
        kv.incr_command(key, 1),
        kv.delete_command(key),
        members.put_members_command(key, SET, (b"m", b"")),
        (members.REMOVE_MEMBERS, key, SET, (b"m",)),
        produce_command(shard_key(b"{%b}" % key, 0), ((b"\x01", rng.choice((b"", b"lane")), b""),)),
    ]
    steps = tuple(rng.choices(choices, k=rng.randint(1, 3)))
    participants = tuple(rng.choices(_PARTITIONS, k=rng.randrange(4)))
    commands: list[Command] = [
        prepare_command(
            transaction,
            steps,
            coordinator=rng.choice(_PARTITIONS),
            hold_ms=rng.choice((1, 300)),
            may_wait=rng.random() < 0.5,
        ),
        commit_command(transaction, steps, deadline_ms=rng.choice((0, limits.INTEGER_MAX)), participants=participants),
        (ABORT, transaction),
    ]
    return rng.choices(commands, (3, 3, 1))[0]


@pytest.mark.parametrize("seed", range(2))
def test_forged_commands_leave_no_lock_and_equal_replicas(seed: int) -> None:
    rng, world = Random(seed), QueueWorld(table=three_replicas(8))
    client, keys = world.client(), keys_in(world, *_PARTITIONS)
    for key in keys:
        client.queue(f"{{{key}}}").declare()
    for turn in range(60):
        parts = [(partition, forged(rng, keys[partition].encode())) for partition in rng.choices(_PARTITIONS, k=4)]
        client.call(lambda _: GatherCall(parts))  # noqa: B023
        world.run(rng.choice((0.001, 0.02)))
        if turn == 30:
            world.kill(world.table.partitions[0].leader or "")
    world.run(8.0)
    assert is_settled(world)
    for partition in _PARTITIONS:
        replicas = [core.serving.replica_manager.replicas[partition] for core in world.cores.values()]
        assert len({(one.engine.digest(), one.engine.keys.footprint.pinned_bytes) for one in replicas}) == 1


def test_the_largest_transaction_fits_into_the_frames_of_clients_and_leaders() -> None:
    world = QueueWorld(table=three_replicas(8))
    client, (low, high) = world.client(), keys_in(world, 0, 7)
    steps, count = Steps(client).incr(high), 999
    for number in range(count):
        steps.produce(f"{{{low}}}".ljust(limits.QUEUE_NAME_BYTES_MAX), bytes(15_100), str(number))
    running = steps.commit()
    world.run(1.0)
    assert (running.result(), is_settled(world)) == (None, True)
