"""Table refresh of the client: it fetches the first table from any node and later only changed rows."""

import random
from dataclasses import replace
from typing import Any

import pytest

from gimmal.client.cluster_info import cluster_info
from gimmal.client.core.machine import ClientCore
from gimmal.client.net.diagnosis import Diagnosis, no_table
from gimmal.cluster.table import COMPLETE, FENCED, ReturnedReplica, Table
from gimmal.errors import DataLost, NoRoute, RemoteProtocolError
from gimmal.types import Incarnation
from gimmal.wire.messages import ErrorCode, ErrorReply, FetchTable, Message, Reply, Request, TableRows
from tests.harness.cluster.fake_network import CLUSTER, DROP, World, only_towards, three_nodes
from tests.harness.cluster.tables import with_leaders, with_node, without_node

SEEDS = ["h1:1", "h2:1", "h3:1"]


@pytest.fixture
def world() -> World:
    return World()


def tables_sent(world: World) -> list[TableRows]:
    """Record each table that a node sends from now on."""
    sent: list[TableRows] = []
    before = world.fate

    def fate(address: str, message: Message) -> float | None:
        if isinstance(message, TableRows):
            sent.append(message)
        return before(address, message)

    world.fate = fate
    return sent


@pytest.mark.parametrize("seed", SEEDS)
def test_a_client_can_start_from_any_node(world: World, seed: str) -> None:
    client = world.connect([seed])
    outcome = client.incr("key")
    world.run(1.0)
    assert outcome.result() == 1


def test_a_refresh_transfers_only_changed_rows(world: World) -> None:
    client = world.connect()
    sent = tables_sent(world)
    key = world.keys_of("h1:1", 1)[0]
    world.become(with_leaders(world.table, {world.partition(key): "n2"}))
    outcome = client.incr(key)
    world.run(1.0)
    assert outcome.result() == 1
    (question,) = client.sent(FetchTable)
    assert (question.cluster, question.table_version) == (CLUSTER, 1)
    (reply,) = sent
    assert [row[0] for row in reply.table[5]] == [world.partition(key)]
    assert reply.table[4] == ()
    assert client.core.table == world.table


def test_rows_that_do_not_match_cause_a_full_refresh(world: World) -> None:
    client = world.connect()
    key = world.keys_of("h1:1", 1)[0]
    world.become(with_leaders(world.table, {world.partition(key): "n2"}))
    newer = world.table

    def fate(address: str, message: Message) -> float | None:
        if isinstance(message, TableRows) and message.table[2] == 1:
            late = TableRows(CLUSTER, 1, 0, 2, (*newer.to_wire(1)[:1], 9, 8, (), (), (), *newer.to_wire(1)[6:]))
            with pytest.raises(RemoteProtocolError, match="since version 8"):
                client.core.receive(address, late, world.now)
            return DROP
        return 0.001

    world.fate = fate
    outcome = client.incr(key)
    world.run(1.0)
    assert [question.table_version for question in client.sent(FetchTable)] == [1, 0]
    assert outcome.result() == 1
    assert client.core.table == newer
    world.become(with_node(newer, "n3", zone="z"))
    client.get(key)
    world.run(1.0)
    assert [question.table_version for question in client.sent(FetchTable)] == [1, 0, 2]


def test_links_to_a_removed_node_are_closed(world: World) -> None:
    client = world.connect(["h1:1"])
    key, other = world.keys_of("h3:1", 1)[0], world.keys_of("h1:1", 1)[0]
    client.get(key)
    world.run(1.0)
    led = [number for number, row in enumerate(world.table.partitions) if row.leader == "n3"]
    world.become(with_leaders(world.table, dict.fromkeys(led, "n1")))
    client.get(key)
    world.run(1.0)
    assert "h3:1" in client.core.links
    world.become(without_node(world.table, "n3"))
    client.get(other)
    world.run(1.0)
    assert client.core.table == world.table
    assert set(client.core.links) == {"h1:1", "h2:1"}
    assert [node.name for node in cluster_info(client.core).nodes] == ["n1", "n2"]


@pytest.mark.slow
def test_the_table_is_fetched_from_the_node_that_announced_it(world: World) -> None:
    for seed in range(10):
        world = World(seed)
        client = world.connect(SEEDS)
        world.become(with_node(world.table, "n3", zone="z"), ("n2",))
        client.get(world.keys_of("h2:1", 1)[0])
        world.run(1.0)
        assert [address for address, message in client.requests if isinstance(message, FetchTable)] == ["h2:1"]
        assert client.core.table == world.table


def test_a_table_version_that_never_arrives_is_requested_with_growing_pauses(world: World) -> None:
    client = world.connect(SEEDS)
    for _ in range(1_000):
        client.core.receive("h2:1", Reply(CLUSTER, 2, 0, 2**63 - 1, 0, (), (), ()), world.now)
        world.run(0.3)
    assert len(client.sent(FetchTable)) < 40  # in 300 seconds
    assert client.core.table == world.table
    newer = with_leaders(world.table, {0: "n1"})
    world.become(newer, ("n1",))
    client.requests.clear()
    client.get(world.keys_of("h1:1", 1)[0])
    world.run(0.2)
    assert client.core.table == newer


def test_a_slow_table_is_not_requested_each_second() -> None:
    world = World(table=three_nodes())
    world.fate = only_towards(TableRows, 8.0)
    client = world.join()
    world.run(20.0)
    assert client.core.table == world.table
    assert len(client.sent(FetchTable)) <= 6


# -- before there is a cluster ---------------------------------------------------------------

WAITING = "n1 belongs to no cluster yet: it waits for 2 more nodes"


def not_ready(session: ClientCore, address: str, now: float) -> None:
    session.receive(address, ErrorReply(b"", 0, 0, 0, int(ErrorCode.NOT_READY), WAITING), now)


def test_a_client_waits_for_a_cluster_and_reports_the_reason() -> None:
    session = ClientCore(["h1:1"], None, random.Random(1), 0.0)
    session.on_ready("h1:1")
    questions, now = 0, 0.0
    while now < 10.0:
        now = session.next_deadline()
        session.tick(now)
        for address, message in session.drain():
            assert isinstance(message, FetchTable)
            questions += 1
            not_ready(session, address, now)
    assert 20 <= questions <= 45
    assert session.counters["problems"] == 0
    error = no_table(session, ("h1:1",), 5.0, Diagnosis())
    assert isinstance(error, NoRoute)
    assert str(error) == f"no cluster table from h1:1 within 5 s: {WAITING}"
    table = three_nodes()
    session.receive("h1:1", TableRows(CLUSTER, 1, 0, 1, table.to_wire()), now)
    assert session.table == table
    assert session.next_deadline() == float("inf")


def test_a_client_prefers_nodes_with_a_cluster(world: World) -> None:
    session = ClientCore(["h1:1", "h2:1"], None, random.Random(1), 0.0)
    session.on_ready("h1:1")
    now = 0.0
    while now < 1.0:  # n2 cannot be reached yet
        now = session.next_deadline()
        session.tick(now)
        for address, _ in session.drain():
            not_ready(session, address, now)
    session.on_ready("h2:1")
    addresses = []
    while "h2:1" not in addresses:
        now = session.next_deadline()
        session.tick(now)
        for address, _ in session.drain():
            addresses.append(address)
            if address == "h1:1":
                not_ready(session, address, now)
            else:
                session.receive(address, TableRows(CLUSTER, 2, 0, 1, world.table.to_wire()), now)
    assert len(addresses) <= 2
    assert session.table == world.table


def test_a_client_skips_a_node_that_does_not_reply(world: World) -> None:
    del world.cores["h1:1"]
    client = world.join(["h1:1", "h2:1"])
    world.run(3.0)
    assert client.core.table == world.table
    key = world.keys_of("h2:1", 1)[0]
    outcome = client.incr(key)
    world.run(1.0)
    assert outcome.result() == 1


def test_an_unsent_operation_reports_the_status_of_nodes_without_a_cluster(world: World) -> None:
    client = world.connect(SEEDS)
    world.disconnected = {world.leader_address("key")}
    client.core.on_unready(world.leader_address("key"))
    outcome = client.incr("key", timeout=2.0)
    world.run(0.5)
    not_ready(client.core, "h1:1", world.now)
    world.run(5.0)
    error = outcome.error()
    assert type(error) is NoRoute
    assert WAITING in str(error)
    world.become(with_node(world.table, "n1", zone="z"))
    world.disconnected = set()
    client.get(world.keys_of("h1:1", 1)[0])
    world.run(2.0)
    assert client.core.why_not_ready == ""


def test_other_problem_messages_are_not_a_status(world: World) -> None:
    client = world.join()
    world.fate = only_towards(TableRows, DROP)
    world.run(0.1)
    client.core.receive("h1:1", ErrorReply(CLUSTER, 1, 0, 1, int(ErrorCode.UNEXPECTED), "what?"), world.now)
    assert client.core.counters["problems"] == 1
    assert client.core.why_not_ready == ""


# -- fenced nodes and voters ------------------------------------------------


def with_newcomer(table: Table) -> Table:
    """Return a table in which another node has the address and the leaderships of the fenced node n2."""
    version = table.version + 1
    old, fenced = table.node("n2"), with_node(table, "n2", status="fenced")
    assert old is not None
    new = old._replace(name="n0", incarnation=9, uuid=b"9" * 16, voter="n0/9", changed_at=version)
    moved: dict[int, str | None] = {number: "n0" for number, row in enumerate(table.partitions) if row.leader == "n2"}
    return with_leaders(replace(fenced, nodes=(new, *fenced.nodes)), moved, version)


def test_a_shared_address_belongs_to_the_live_node(world: World) -> None:
    client = world.connect()
    key = world.keys_of("h2:1", 1)[0]
    newer = with_newcomer(world.table)
    client.core.receive("h1:1", TableRows(CLUSTER, 1, 0, 2, newer.to_wire(1)), world.now)
    client.incr(key)
    client.flush()
    (request,) = client.sent(Request)
    assert request.destination == 9
    shown = {node.name: (node.state, node.incarnation) for node in cluster_info(client.core).nodes}
    assert shown == {"n0": ("alive", 9), "n1": ("alive", 1), "n2": ("fenced", 2), "n3": ("alive", 3)}


def test_a_client_does_not_connect_to_a_fenced_node(world: World) -> None:
    world.become(with_node(world.table, "n3", status="fenced"))
    client = world.connect()
    assert list(client.core.links) == ["h1:1", "h2:1"]
    world.become(with_node(world.table, "n3", status="alive"))
    client.get(world.keys_of("h1:1", 1)[0])
    world.run(1.0)
    assert list(client.core.links) == ["h1:1", "h2:1", "h3:1"]
    world.become(with_node(world.table, "n3", status="fenced"))
    client.get(world.keys_of("h1:1", 1)[0])
    world.run(1.0)
    assert list(client.core.links) == ["h1:1", "h2:1", "h3:1"]  # its replies may be in flight


@pytest.mark.parametrize(
    ("holders", "text"),
    [
        (("n2",), "its only replica is on failed node n2"),
        (("n2", "n3"), "its replicas are on failed nodes n2, n3"),
    ],
)
def test_the_error_for_a_partition_without_a_leader_names_its_replicas(
    world: World, holders: tuple[str, ...], text: str
) -> None:
    vacant = with_leaders(world.table, {world.partition("key"): None})
    rows = list(vacant.partitions)
    rows[world.partition("key")] = rows[world.partition("key")]._replace(
        replicas=("n2", "n3"), eligible=tuple(Incarnation(name, 1) for name in holders)
    )
    world.become(replace(vacant, partitions=tuple(rows)))
    outcome = world.connect().incr("key", timeout=1.0)
    world.run(2.0)
    assert type(outcome.error()) is NoRoute
    assert f"(partition {world.partition('key')}, no leader: {text})" in str(outcome.error())


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        (
            {"leader": None, "in_sync": (), "returned": (ReturnedReplica("n1", 1, COMPLETE, 1, 7),)},
            "no leader: its replicas on n1 wait for those on failed nodes n2, n3.",
        ),
        (
            {"leader": "n1", "in_sync": (Incarnation("n1", 1),)},
            "node n1 at h1:1, which lacks the replicas on failed nodes n2, n3",
        ),
    ],
)
def test_the_error_names_the_nodes_that_were_not_started(world: World, changes: dict[str, Any], text: str) -> None:
    missing = Incarnation("n2", 1), Incarnation("n3", 1)
    rows = [row._replace(replicas=("n1", "n2", "n3"), eligible=missing, **changes) for row in world.table.partitions]
    nodes = [row if row.name == "n1" else row._replace(status=FENCED) for row in world.table.nodes]
    world.become(replace(world.table, nodes=tuple(nodes), partitions=tuple(rows)))
    outcome = world.connect().incr("key", timeout=1.0)
    world.run(2.0)
    assert text in str(outcome.error())


def test_an_operation_on_a_lost_partition_fails_at_once(world: World) -> None:
    vacant = with_leaders(world.table, {world.partition("key"): None})
    rows = list(vacant.partitions)
    rows[world.partition("key")] = rows[world.partition("key")]._replace(replicas=("n2", "n3"), eligible=())
    world.become(replace(vacant, partitions=tuple(rows)))
    outcome = world.connect().incr("key", timeout=1.0)
    world.run(0.5)
    assert type(outcome.error()) is DataLost
    assert "node n2 at h2:1" in str(outcome.error())
    assert "gimmal recover" in str(outcome.error())


def test_a_node_without_a_connection_is_reported_as_unreachable(world: World) -> None:
    def states() -> list[str]:
        return [node.state for node in cluster_info(client.core).nodes]

    client = world.join(["h1:1"])
    world.disconnected = {"h3:1"}
    world.run(0.5)
    assert states() == ["alive", "alive", "alive"]
    world.run(1.0)
    client.look()
    world.run(0.1)
    assert states() == ["alive", "alive", "unreachable"]
    client.core.on_unready("h2:1")
    assert states() == ["alive", "unreachable", "unreachable"]


def test_cluster_info_lists_the_voters(world: World) -> None:
    table = replace(world.table, version=2, voters=("n1/1", "n3/another-disk"))
    client = world.connect()
    client.core.receive("h1:1", TableRows(CLUSTER, 1, 0, 2, table.to_wire(1)), world.now)
    cluster = cluster_info(client.core)
    assert cluster.voters == ("n1", "n3")
    assert [node.role for node in cluster.nodes] == ["voter", "", ""]
