"""A client that writes to many partitions, one after the other, opens write sessions before it needs them."""

import math

import pytest

from gimmal.client.core.pending import SESSIONS_AHEAD
from gimmal.store.sessions import OPEN_SESSION
from gimmal.wire.messages import Refusal, Reply, Request
from tests.harness.cluster.fake_network import DROP, PARTITIONS, FakeClient, World, only_towards, three_nodes
from tests.harness.cluster.replicated_network import Trio
from tests.harness.cluster.transactions import keys_in
from tests.unit.client.core.test_ending_sessions import close, session_counts

pytestmark = pytest.mark.slow

KEYS = keys_in(World(), *range(PARTITIONS))
FEW, NEXT, OTHERS = KEYS[:SESSIONS_AHEAD], KEYS[SESSIONS_AHEAD], KEYS[SESSIONS_AHEAD + 1 :]


def increment_in_turn(client: FakeClient, keys: list[str]) -> None:
    for key in keys:
        outcome = client.incr(key)
        while not outcome.is_done:
            client.world.run(0.01)
        assert outcome.result() == 1


def client_with_few_sessions(world: World) -> FakeClient:
    client = world.connect()
    increment_in_turn(client, FEW)
    assert len(client.operations(OPEN_SESSION)) == len(FEW)
    client.requests.clear()
    return client


def test_few_first_writes_need_a_second_request() -> None:
    client = client_with_few_sessions(World())
    increment_in_turn(client, OTHERS)
    assert len(client.sent(Request)) < 1.2 * len(OTHERS)


def test_a_client_that_closes_also_ends_its_unused_sessions() -> None:
    trio = Trio()
    client = client_with_few_sessions(trio)
    increment_in_turn(client, [NEXT])
    assert max(session_counts(trio)) > len(FEW) + 1
    close(client)
    trio.run(0.2)
    assert session_counts(trio) == {0}


def test_most_of_very_many_partitions_get_no_session() -> None:
    client = World(table=three_nodes(1_024)).connect()
    increment_in_turn(client, [f"key{number}" for number in range(100)])
    assert client.core.counters["sessions_opened"] < 400


@pytest.mark.parametrize("fault", ["lost request", "lost reply", "refusal"])
def test_a_failed_opening_is_repeated_only_for_a_write(fault: str) -> None:
    world = World()
    client, healthy = client_with_few_sessions(world), (world.fate, world.refuse)
    if fault == "refusal":
        world.refuse = lambda number: Refusal.OVERLOADED
    else:
        world.fate = only_towards(Request if fault == "lost request" else Reply, DROP)
    outcome = client.incr(NEXT)
    world.run(0.005)
    assert len(client.operations(OPEN_SESSION)) > 1
    client.requests.clear()
    world.fate, world.refuse = healthy
    world.run(3.0)
    assert (outcome.result(), len(client.operations(OPEN_SESSION))) == (1, 1)
    increment_in_turn(client, OTHERS)


def test_openings_that_could_not_be_sent_leave_the_client_at_rest() -> None:
    world = World()
    client = client_with_few_sessions(world)
    world.disconnected.add(world.leader_address(NEXT))
    client.incr(NEXT, timeout=1.0)
    world.run(10.0)
    assert client.core.next_deadline() == math.inf
