"""Calls of `cluster()`: the client refreshes its table and waits for a reply to a request sent after the call."""

import pytest

from gimmal.errors import ClientClosed, NoRoute, OperationTimeout
from gimmal.wire.messages import ErrorCode, ErrorReply, FetchTable, Message, TableRows
from tests.harness.cluster.fake_network import CLUSTER, DROP, World, only_towards
from tests.harness.cluster.tables import with_leaders, with_node

SEEDS = ["h1:1", "h2:1", "h3:1"]
WAITING = "n1 is not registered in its cluster: no answer from its leader yet"


@pytest.fixture
def world() -> World:
    return World()


def test_an_idle_client_sees_a_changed_table(world: World) -> None:
    client = world.connect()
    world.become(with_node(world.table, "n3", status="fenced"))
    world.run(60.0)
    assert client.core.table != world.table
    look = client.look()
    world.run(0.1)
    assert look.result() is None
    assert client.core.table == world.table
    assert client.core.next_deadline() > world.now + 0.15
    world.run(60.0)
    assert len(client.sent(FetchTable)) == 1


def test_an_unchanged_table_is_a_valid_reply(world: World) -> None:
    client = world.connect()
    for _ in range(50):  # the next request is sent at once
        look = client.look()
        world.run(0.01)
        assert look.result() is None
    assert len(client.sent(FetchTable)) == 50


def test_a_reply_to_an_earlier_request_is_not_new_enough(world: World) -> None:
    client = world.connect()
    world.fate = only_towards(TableRows, 0.1)
    first = client.look()
    world.run(0.05)
    world.become(with_leaders(world.table, {0: "n2"}))
    second, third = client.look(), client.look()
    world.run(0.06)
    assert (first.is_done, second.is_done, third.is_done) == (True, False, False)
    world.run(0.2)
    assert second.is_done
    assert third.is_done
    assert client.core.table == world.table
    assert len(client.sent(FetchTable)) == 2


@pytest.mark.parametrize("seed", range(5))
def test_another_node_is_asked_when_one_does_not_reply(seed: int) -> None:
    world = World(seed)
    client = world.connect(SEEDS)
    world.fate = lambda address, message: 0.001 if address == "h2:1" else DROP
    look = client.look()
    world.run(1.5)
    assert look.result() is None


def test_a_refresh_without_replies_times_out_and_names_the_nodes(world: World) -> None:
    client = world.connect(SEEDS)
    world.fate = only_towards(TableRows, DROP)
    short, long = client.look(timeout=1.0), client.look(timeout=2.0)
    world.run(10.0)
    error = short.error()
    assert isinstance(error, OperationTimeout)
    assert not error.maybe_applied
    nodes = "node n1 at h1:1, node n2 at h2:1, node n3 at h3:1"
    assert str(error) == f"cluster: no reply within 1 s from {nodes}; retry"
    assert [outcome.ended_at[0] - outcome.started_at for outcome in (short, long)] == pytest.approx([1.0, 2.0])


def test_a_refresh_without_reachable_nodes_fails_with_NoRoute(world: World) -> None:
    client = world.connect(SEEDS)
    world.disconnected = set(SEEDS)
    for address in SEEDS:
        client.core.on_unready(address)
    look = client.look(timeout=1.0)
    world.run(2.0)
    assert type(look.error()) is NoRoute
    assert "no node is reachable" in str(look.error())
    look = client.look(timeout=1.0)
    world.run(0.2)
    world.disconnected = set()
    client.flush()
    world.run(0.5)
    assert look.result() is None


def test_a_node_without_a_table_is_asked_again(world: World) -> None:
    client = world.connect(["h1:1"])
    newer_table = with_node(world.table, "n3", status="fenced")
    world.become(newer_table)
    client.requests.clear()
    is_ready = False

    def fate(address: str, message: Message) -> float | None:
        if isinstance(message, FetchTable) and not is_ready:
            client.core.receive(address, ErrorReply(b"", 0, 0, 0, int(ErrorCode.NOT_READY), WAITING), world.now)
            return DROP
        return 0.001

    world.fate = fate
    late, patient = client.look(timeout=2.0), client.look(timeout=30.0)
    world.run(5.0)
    assert f"(last error: {WAITING})" in str(late.error())
    assert 8 <= len(client.sent(FetchTable)) <= 30  # in 5 seconds
    is_ready = True
    world.run(1.0)
    assert patient.result() is None
    assert client.core.table == newer_table


def test_a_table_of_another_cluster_is_ignored(world: World) -> None:
    client = world.connect(["h1:1"])
    world.fate = only_towards(TableRows, DROP)
    look = client.look(timeout=1.0)
    world.run(0.1)
    client.core.receive("h1:1", TableRows(CLUSTER[::-1], 1, 0, 9, None), world.now)
    world.run(0.1)
    assert not look.is_done
    world.run(1.0)
    assert isinstance(look.error(), OperationTimeout)


def test_closing_the_client_ends_a_refresh(world: World) -> None:
    client = world.connect()
    look = client.look()
    client.finished(client.core.abort("closed"))
    assert isinstance(look.error(), ClientClosed)
