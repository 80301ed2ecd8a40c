"""Samples of a node's load: what they count, how much they keep, and when they end."""

import random

import pytest

from gimmal.node.data.load_sampler import LoadSample
from gimmal.node.data.plane import DataPlane
from gimmal.store import keys as kv
from gimmal.store.channels import PUBLISH
from gimmal.store.queues.commands import produce_command
from gimmal.store.queues.shard_keys import shard_key
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.commands import commit_command
from gimmal.store.transactions.steps import ORDER
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_CLIENTS, ErrorCode, ErrorReply, FetchLoad, Load, NameKind
from tests.harness.cluster.data_planes import CLUSTER, START, execute, get, incr, later, new_core, reply_to
from tests.harness.cluster.plane_turns import end_turn

KEY, QUEUE, CHANNEL, TAG = NameKind
SHARD, TAGGED_SHARD = shard_key(b"q", 3), shard_key(b"q{t}", 0)
TWO_MESSAGES = ((b"x", b"", b""),) * 2


def fetch(milliseconds: int) -> FetchLoad:
    return FetchLoad(CLUSTER, 0, 0, 0, milliseconds)


def counts_of(sample: LoadSample) -> dict[tuple[int, bytes], int]:
    return {(kind, name): count for kind, name, count in sample.rows()}


def loads_at(plane: DataPlane, seconds: float) -> dict[bytes, Load]:
    replies = end_turn(plane, later(seconds)).for_clients
    return {peer: message for peer, message in replies if isinstance(message, Load)}


@pytest.mark.parametrize(
    ("command", "operations", "counts"),
    [
        (get(b"a"), 1, {(KEY, b"a"): 1}),
        ((kv.GET_MANY, (b"{t}a", b"b{t}")), 2, {(KEY, b"{t}a"): 1, (KEY, b"b{t}"): 1, (TAG, b"{t}"): 2}),
        ((PUBLISH, b"c", (b"x", b"y", b"z")), 3, {(CHANNEL, b"c"): 3}),
        (produce_command(SHARD, TWO_MESSAGES), 2, {(QUEUE, SHARD): 2}),
        (produce_command(TAGGED_SHARD, TWO_MESSAGES), 2, {(QUEUE, TAGGED_SHARD): 2, (TAG, b"{t}"): 2}),
        (
            commit_command(b"id", (incr(b"a"), (ORDER, SHARD, (b"b",)), produce_command(SHARD, TWO_MESSAGES))),
            3,
            {(KEY, b"a"): 1, (QUEUE, SHARD): 2},
        ),
        ((OPEN_SESSION,), 1, {}),
    ],
)
def test_each_key_and_message_counts_once(
    command: Command, operations: int, counts: dict[tuple[NameKind, bytes], int]
) -> None:
    sample = LoadSample(0.0, 1.0)
    sample.add_command(command)
    assert (sample.operations, counts_of(sample)) == (operations, counts)


def test_a_key_that_gets_busy_late_is_found_in_bounded_memory() -> None:
    sample, rng = LoadSample(0.0, 1.0), random.Random(1)
    for number in range(3_000):
        sample.add(KEY, b"early%d" % (number % 1_000), 3)
    for number in range(6_000):
        sample.add(KEY, b"hot" if number % 20 == 0 else rng.randbytes(8).hex().encode(), 1)
    assert len(sample.rows()) <= limits.SAMPLED_NAMES_MAX
    assert 300 - 2 * sample.operations / limits.SAMPLED_NAMES_MAX <= counts_of(sample)[KEY, b"hot"] <= 300
    assert sample.dropped > 5_000


def test_many_keys_take_nothing_from_the_shards_of_a_queue() -> None:
    sample = LoadSample(0.0, 1.0)
    sample.add(QUEUE, SHARD, 1)
    for number in range(2 * limits.SAMPLED_NAMES_MAX):
        sample.add(KEY, b"%d" % number, 1)
    assert counts_of(sample)[QUEUE, SHARD] == 1


def test_the_largest_sample_fits_into_a_frame() -> None:
    counts = tuple((int(KEY), b"%01024d" % number, 1) for number in range(4 * limits.SAMPLED_NAMES_MAX))
    load = Load(CLUSTER, 1, 0, 1, 1_000, len(counts), 0, counts)
    assert decode(encode(load), TO_CLIENTS) == load


def test_samples_that_overlap_each_count_their_own_time() -> None:
    plane = new_core()
    execute(plane, get(b"before"))
    plane.receive(b"first", fetch(200), START)
    execute(plane, get(b"a"))
    plane.receive(b"second", fetch(300), later(0.1))
    plane.receive(b"first", fetch(200), later(0.1))  # a copy
    plane.load_sampler.on_direct_read((kv.GET, b"a"))
    assert loads_at(plane, 0.1) == {}
    assert plane.next_deadline() == later(0.2).seconds
    first, second = loads_at(plane, 0.2)[b"first"], loads_at(plane, 0.5)[b"second"]
    assert (first.milliseconds, first.operations, first.counts) == (200, 2, ((KEY, b"a", 2),))
    assert (second.milliseconds, second.operations, second.counts) == (400, 1, ((KEY, b"a", 1),))
    assert not plane.load_sampler.samples


def test_a_sample_ends_with_its_connection() -> None:
    plane = new_core()
    plane.receive(b"killed", fetch(60_000), START)
    plane.on_connection_ended(b"killed", START)
    assert not plane.load_sampler.samples


def test_a_request_that_has_outlived_its_connection_starts_no_sample() -> None:
    plane = new_core()
    plane.watch_connections(lambda peer: False, lambda peer: None)
    plane.receive(b"killed", fetch(60_000), START)
    assert not plane.load_sampler.samples


def test_too_many_samples_are_refused() -> None:
    plane = new_core()
    for number in range(limits.SAMPLES_MAX):
        plane.receive(b"%d" % number, fetch(100), START)
    refusal = reply_to(plane, fetch(100))
    assert isinstance(refusal, ErrorReply)
    assert refusal.fault == ErrorCode.TOO_MANY
    assert len(loads_at(plane, 0.1)) == limits.SAMPLES_MAX
