"""Calls fail fast while no node is reachable, and wait in all other cases."""

import pytest

from gimmal.client.core.calls import GatherCall
from gimmal.errors import NoRoute, OperationTimeout
from gimmal.store import keys as kv
from gimmal.wire.messages import Reply
from tests.harness.cluster.fake_network import DROP, FakeClient, Outcome, World

pytestmark = pytest.mark.slow

NODES = {"h1:1", "h2:1", "h3:1"}


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def client(world: World) -> FakeClient:
    """A client whose first call after the end of all nodes has timed out."""
    client = world.writer()
    world.disconnected = set(NODES)
    assert seconds_until_error(world, client.get("key")) == pytest.approx(5.0)
    return client


def seconds_until_error(world: World, outcome: Outcome) -> float:
    world.run(outcome.call.timeout + 0.001)
    assert isinstance(outcome.error(), NoRoute)
    return outcome.ended_at[0] - outcome.started_at


def test_calls_after_the_first_timeout_fail_at_once_and_are_never_sent(world: World, client: FakeClient) -> None:
    for start in (client.get, client.get_any, client.incr):
        outcome = start("key")
        assert seconds_until_error(world, outcome) < 0.01
        assert "no node is reachable" in str(outcome.error())
    world.disconnected.clear()
    count = client.incr("key")
    world.run(1.0)
    assert count.result() == 1


def test_errors_say_that_the_seeds_may_have_been_replaced(world: World, client: FakeClient) -> None:
    outcomes = client.get("key"), client.incr("key", timeout=30.0), client.look()
    for outcome in outcomes:
        seconds_until_error(world, outcome)
        assert "neither at its seeds (h1:1" in str(outcome.error())
        assert "If all these nodes were replaced" in str(outcome.error())


def test_errors_do_not_blame_the_seeds_while_a_node_is_reachable(world: World) -> None:
    client = world.writer()
    world.disconnected = {world.leader_address("key")}
    outcome = client.get("key")
    seconds_until_error(world, outcome)
    assert "replaced" not in str(outcome.error())


def test_a_longer_timeout_counts_from_the_start_of_the_outage(world: World, client: FakeClient) -> None:
    assert seconds_until_error(world, client.incr("key", timeout=30.0)) == pytest.approx(25.0, abs=0.01)


def test_a_call_that_asks_to_wait_does(world: World, client: FakeClient) -> None:
    outcome = client.call(lambda _: GatherCall([(0, (kv.GET, b"key"))], waits_s=1.0))
    world.run(4.9)
    assert not outcome.is_done


def test_calls_wait_for_a_leader_while_another_node_is_reachable(world: World, client: FakeClient) -> None:
    world.disconnected = {world.leader_address("key")}
    for _ in range(2):
        assert seconds_until_error(world, client.get("key")) == pytest.approx(5.0)


def test_the_next_outage_is_waited_for_again(world: World, client: FakeClient) -> None:
    world.disconnected.clear()
    world.run(60.0)
    world.disconnected = set(NODES)
    assert seconds_until_error(world, client.get("key")) == pytest.approx(5.0)


def test_an_outage_whose_end_an_idle_client_has_missed_does_not_count(world: World, client: FakeClient) -> None:
    """A client for threads does not look at its sockets between calls. To it, both outages are one."""
    world.run(3_600.0)
    count = client.incr("key")
    world.run(2.0)
    world.disconnected.clear()
    world.run(1.0)
    assert count.result() == 1


def test_calls_with_pauses_keep_failing_fast(world: World, client: FakeClient) -> None:
    for _ in range(10):
        assert seconds_until_error(world, client.get("key")) < 0.01
        world.run(5.0)


def test_calls_that_are_given_up_count(world: World) -> None:
    client = world.connect()
    world.disconnected = set(NODES)
    for _ in range(5):
        outcome = client.get("key")
        world.run(0.99)
        client.core.forget(outcome.call)
    assert seconds_until_error(world, client.get("key")) < 0.1


@pytest.mark.parametrize(("outage_s", "awaited_s", "ends_at_s"), [(30, 99, None), (30, 10, 11), (70, 99, 60)])
def test_a_write_that_may_be_applied_waits_while_it_is_awaited(world, outage_s, awaited_s, ends_at_s):
    client, usual_fate, began_at = world.writer(), world.fate, world.now
    world.fate = lambda address, message: DROP if isinstance(message, Reply) else usual_fate(address, message)
    write = client.incr("key")
    write.call.is_still_awaited = lambda: world.now < began_at + awaited_s
    world.run(outage_s)
    world.fate = usual_fate
    world.run(5.0)
    if ends_at_s is None:
        assert write.result() == 1
    else:
        assert write.error().maybe_applied
        assert write.ended_at[0] - began_at == pytest.approx(ends_at_s, abs=0.1)


def test_a_write_that_was_not_sent_keeps_its_timeout_although_it_is_awaited(world):
    client = world.writer()
    world.disconnected = set(NODES)
    write = client.incr("key")
    write.call.is_still_awaited = lambda: True
    assert seconds_until_error(world, write) == pytest.approx(5.0)


def test_a_write_that_was_sent_stays_uncertain(world: World) -> None:
    client = world.writer()
    world.fate = lambda address, message: DROP
    client.get("key")
    world.run(3.0)
    write = client.incr("key")
    world.run(0.1)
    world.disconnected = set(NODES)
    for address in NODES:
        client.core.on_unready(address)
    world.run(5.0)
    error = write.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied
