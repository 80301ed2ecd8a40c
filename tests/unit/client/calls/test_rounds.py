"""Calls on more keys than one command takes, on three nodes with one partition in simulated time."""

from dataclasses import replace
from random import Random

import pytest

from gimmal.client.calls.rounds import in_rounds, needs_rounds
from gimmal.client.core.calls import Call
from gimmal.errors import FeatureNotEnabled, OperationTimeout, OutOfMemory, TooLarge
from gimmal.hashing.slots import hash_tag
from gimmal.store.keys import SET_MANY
from gimmal.version import OLDEST_LEVEL
from gimmal.wire.commands import keys_of
from gimmal.wire.limits import ATOMIC_MAX, OPERATIONS_MAX, VALUE_BYTES_MAX
from tests.harness.cluster.awaited import SimulatedClient, Task, finish, run
from tests.harness.cluster.queue_world import QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas

pytestmark = pytest.mark.slow

MANY = {f"key:{number}": number for number in range(OPERATIONS_MAX + 5)}


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(1))


def test_a_partition_gets_one_command_at_a_time_and_a_transaction_reads_all_keys(world: QueueWorld) -> None:
    client = world.client()
    running = RunningFlow(client, in_rounds(client.core, world.commands.set_many(MANY, None)), 5.0, 0.0)
    while not client.sent_commands(SET_MANY):
        world.run(0.0001)
    assert len(client.sent_commands(SET_MANY)) == 1
    world.run(1.0)
    assert running.result() == len(MANY)
    assert run(world, SimulatedClient(client).transact(lambda tx: tx.get_many(MANY))) == MANY


def test_only_a_call_that_no_command_could_take_needs_rounds(world: QueueWorld) -> None:
    large = bytes(VALUE_BYTES_MAX - 5)
    mappings = [{}, {"a": large, "b": 1}, {"a": large, "b": large}, MANY]
    assert [needs_rounds(world.commands.set_many(one, None)) for one in mappings] == [False, False, True, True]


def test_the_next_round_follows_a_refusal_but_not_a_timeout(world: QueueWorld) -> None:
    refused, late = (in_rounds(world.client().core, world.commands.set_many(MANY, None)) for _ in range(2))
    next(refused), next(late), refused.send([OutOfMemory("full")])
    with pytest.raises(OutOfMemory) as full:
        refused.send([5])
    assert (full.value.done, len(full.value.failed)) == (list(MANY)[-5:], OPERATIONS_MAX)
    with pytest.raises(OperationTimeout) as timeout:
        late.send([OperationTimeout("no reply", maybe_applied=True)])
    assert (timeout.value.done, list(timeout.value.failed)) == ([], list(MANY))


def test_the_adapters_of_caches_send_large_values_in_rounds_too(world: QueueWorld) -> None:
    client, large = world.client(), bytes(VALUE_BYTES_MAX - 5)
    storing = Task(world, SimulatedClient(client)._set_entries({"a": large, "b": large}, None, kept={"a", "b"}))
    storing.step(world.now)
    while not client.sent_commands(SET_MANY):
        world.run(0.0001)
    assert len(client.sent_commands(SET_MANY)) == 1
    finish(world, storing)
    assert storing.result() == 2


TAGGED = {f"{{prices}}:{number}": number for number in range(OPERATIONS_MAX + 1)}


@pytest.mark.parametrize("seed", range(3))
def test_no_call_divides_the_keys_of_a_tag(world: QueueWorld, seed: int) -> None:
    rng = Random(seed)
    keys = [f"{{{tag}}}{number}" for tag in range(5) for number in range(rng.choice([1, 5_000, 9_000]))] + list(MANY)
    rng.shuffle(keys)
    commands, mapping = world.commands, dict.fromkeys(keys, bytes(rng.choice([1, 1_500])))
    for call in (commands.get_many(keys, "any"), commands.set_many(mapping, None), commands.delete_many(keys)):
        parts = [keys_of(command) for _, command in call.parts]
        tags = [tag for part in parts for tag in set(map(hash_tag, part)) if tag]
        assert (len(tags), sum(map(len, parts))) == (5, len(keys))
        assert all(len(part) <= OPERATIONS_MAX or len(set(map(hash_tag, part))) == 1 for part in parts)


def test_more_than_one_command_takes_of_a_tag_is_refused_with_the_way_out(world: QueueWorld) -> None:
    keys, large = [f"{{t}}{number}" for number in range(ATOMIC_MAX + 1)], bytes(VALUE_BYTES_MAX - 5)
    for build in (
        lambda: world.commands.get_many(keys, "any"),
        lambda: world.commands.delete_many(keys),
        lambda: world.commands.set_many(dict.fromkeys(keys), None),
        lambda: world.commands.set_many(dict.fromkeys(keys[:2], large), None),
    ):
        with pytest.raises(TooLarge, match=r"hash tag 't'.*several calls"):
            build()


def test_a_large_command_reaches_no_node_before_its_level_and_no_log_either() -> None:
    world = QueueWorld(table=replace(three_replicas(1), level=OLDEST_LEVEL))
    client = world.client()
    db = SimulatedClient(client)
    for call in (db.set_many, db.get_many, db.delete_many):
        with pytest.raises(FeatureNotEnabled, match="features --enable"):
            run(world, call(TAGGED))
    assert not client.sent_commands(SET_MANY)
    for call in (world.commands.set_many(TAGGED, None, cache=True), world.commands.delete_many(TAGGED)):
        with pytest.raises(FeatureNotEnabled, match="more than 8,192 keys"):
            run(world, db._run(Call(call.parts, list), None))
    world.become(replace(world.table, version=world.table.version + 1, level=OLDEST_LEVEL + 1))
    assert run(world, db.set_many(TAGGED)) == len(TAGGED), "although the client has not heard of the level"


def test_get_many_reads_whatever_set_many_has_written_in_the_order_of_its_keys(world: QueueWorld) -> None:
    db, large = SimulatedClient(world.client()), bytes(VALUE_BYTES_MAX * 3 // 4)
    values = {"{t}1": large, "a": large, "b": 1, "{t}2": large, "c": large}
    assert run(world, db.set_many(values)) == len(values)
    assert list(run(world, db.get_many(["missing", *values])).items()) == list(values.items())
    run(world, db.set("{t}3", large))
    with pytest.raises(TooLarge, match="hash tag 't' are never divided"):
        run(world, db.get_many([*values, "{t}3"]))
