"""Which nodes get the keepalives of a client that makes no calls, while its partition moves."""

from dataclasses import replace
from random import Random

import pytest

from gimmal.client.core.keepalives import Keepalives
from gimmal.client.core.machine import ClientCore
from gimmal.client.parameters import KEEPALIVE_INTERVAL_S
from gimmal.cluster.table import FENCED, Addresses, Table
from gimmal.node.data.plane import DataPlane
from gimmal.wire.messages import Disconnect, FetchTable, KeepAlive, Message, TableRows
from tests.harness.cluster.data_planes import CLUSTER, START
from tests.harness.cluster.plane_turns import new_plane
from tests.harness.cluster.tables import static_nodes, static_table, with_leaders, with_node, without_node

CLIENT = b"c" * 16
PARTITION = 0
FIRST = with_leaders(static_table(CLUSTER, static_nodes("n1", "n2", "n3"), partitions=4), {PARTITION: "n1"})


def moved(table: Table, leader: str) -> Table:
    return with_leaders(table, {PARTITION: leader})


def with_row(table: Table, **changes: tuple[str, ...]) -> Table:
    first, *others = table.partitions
    return replace(table, partitions=(first._replace(**changes), *others))  # type: ignore[arg-type]


class Scene:
    """A client that has got one table from its seed, and real nodes. Those in `planes` are reachable."""

    def __init__(self, table: Table = FIRST, network: str | None = None) -> None:
        self.now = 0.0
        self.partitions = {PARTITION}
        self.planes: dict[str, DataPlane] = {}
        self.become(table)
        self.core = ClientCore(["n1:1"], network, Random(1), self.now)
        self.core.receive("n1:1", TableRows(table.cluster, 1, 0, table.version, table.to_wire()), self.now)
        self.keepalives = Keepalives(Random(1))
        self.traffic: list[Message] = []  # of the last round, in both directions

    def become(self, table: Table) -> None:
        for row in table.nodes:
            plane = new_plane(row.name, None, Random(1), START)
            plane.adopt(table, row.incarnation, START)
            self.planes.update({addresses.client: plane for _, addresses in row.networks})

    def tick(self) -> list[tuple[str, Message]]:
        return self.keepalives.tick(self.core, CLIENT, lambda: self.partitions, self.now)

    def round(self) -> set[str]:
        """Run a round with all replies. Return the addresses to which it has sent keepalives."""
        self.now += KEEPALIVE_INTERVAL_S
        self.traffic, receivers = [], set()
        while outbox := self.tick():
            for address, message in outbox:
                self.traffic.append(message)
                if isinstance(message, KeepAlive):
                    receivers.add(address)
                if address not in self.planes:
                    self.keepalives.on_unreachable(address)
                    continue
                self.planes[address].receive(b"peer", message, START)
                for _, reply in self.planes[address].drain():
                    self.traffic.append(reply)
                    self.keepalives.receive(address, reply)
        return receivers


def test_a_stable_cluster_gets_only_keepalives_and_sends_nothing() -> None:
    scene = Scene()
    for _ in range(3):
        assert scene.round() == {"n1:1"}
        assert scene.traffic == [KeepAlive(CLUSTER, 0, 1, FIRST.version, CLIENT)]


def test_keepalives_follow_a_move_within_one_round() -> None:
    scene = Scene()
    scene.round()
    scene.become(moved(FIRST, "n2"))
    assert "n2:1" in scene.round()
    assert scene.core.table == FIRST, "the core has not run, as in a blocked event loop"
    scene.round()
    assert {type(message) for message in scene.traffic} == {KeepAlive}


def test_replies_are_read_soon_after_a_round_and_until_a_requested_table_has_come() -> None:
    def ticks_in_a_round() -> int:
        count, ends_at = 0, scene.keepalives.due_at + 0.99 * KEEPALIVE_INTERVAL_S
        while scene.keepalives.due_at < ends_at:
            scene.now, count = scene.keepalives.due_at, count + 1
            scene.tick()
        return count

    scene = Scene()
    scene.round()
    assert ticks_in_a_round() == 2
    scene.keepalives.receive("n1:1", TableRows(CLUSTER, 0, 0, 99, None))
    assert ticks_in_a_round() > 2


def test_keepalives_go_to_failed_replicas_and_to_future_ones() -> None:
    """Either may lead before the client has the next table."""
    table = with_row(with_node(FIRST, "n2", status=FENCED), replicas=("n1", "n2"), adding=("n3",))
    assert Scene(table).round() == {"n1:1", "n2:1", "n3:1"}


def test_a_former_replica_gets_keepalives_until_it_leaves_the_cluster() -> None:
    """It would take the end of the connection for a crash."""
    table = moved(FIRST, "n2")
    scene = Scene(table)
    scene.round()
    scene.become(table := with_leaders(table, dict.fromkeys(range(4), "n3")))
    scene.round()
    scene.partitions = set()
    assert scene.round() == {"n2:1", "n3:1"}
    scene.become(without_node(table, "n2"))
    scene.round()
    assert scene.keepalives.addresses == ["n3:1"]


@pytest.mark.parametrize("is_address_reused", [False, True])
def test_other_nodes_are_asked_if_the_replicas_have_stopped_without_an_announcement(*, is_address_reused: bool) -> None:
    scene = Scene()
    scene.round()
    scene.become(moved(FIRST, "n2"))
    del scene.planes["n1:1"]
    if is_address_reused:
        scene.become(static_table(b"x" * 16, static_nodes("n1"), partitions=4))
    scene.round()
    assert "n2:1" in scene.round()
    assert scene.round() == {"n1:1", "n2:1"}
    assert "n3:1" not in scene.keepalives.addresses, "it has had no keepalive, so its connection may end"


def test_no_other_node_is_asked_while_one_replica_is_reachable() -> None:
    scene = Scene(with_row(FIRST, replicas=("n1", "n2")))
    del scene.planes["n1:1"]
    for _ in range(3):
        scene.round()
        assert scene.keepalives.addresses == ["n1:1", "n2:1"]


def test_a_table_is_requested_once_in_a_round_and_only_after_an_announcement() -> None:
    scene = Scene(with_row(FIRST, replicas=("n1", "n2", "n3")))

    def requests() -> int:
        return sum(isinstance(message, FetchTable) for _, message in scene.tick())

    def announce(address: str) -> int:
        scene.keepalives.receive(address, TableRows(CLUSTER, 0, 0, 99, None))
        return requests()

    scene.round()
    assert [announce("n1:1"), announce("n2:1")] == [1, 0]
    found = []
    for _ in range(3):
        scene.now += KEEPALIVE_INTERVAL_S
        found.append(requests())
    assert found == [1, 0, 0], "slow nodes send no further announcements"
    assert announce("n1:1") == 1, "the reply may have been lost"


def test_the_whole_table_is_fetched_if_the_changes_do_not_fit() -> None:
    scene = Scene()
    with_n4 = static_table(CLUSTER, static_nodes("n1", "n2", "n3", "n4"), partitions=4)  # its row counts as unchanged
    scene.become(with_leaders(moved(with_n4, "n1"), dict.fromkeys(range(4), "n4")))
    assert scene.round() == {"n1:1"}
    assert scene.round() == {"n1:1", "n4:1"}


def test_a_new_replica_is_reached_in_the_network_of_the_client() -> None:
    table = FIRST
    for row in FIRST.nodes:
        table = with_node(table, row.name, networks=(*row.networks, ("outside", Addresses(f"{row.name}:9", ""))))
    scene = Scene(table, "outside")
    scene.become(moved(table, "n2"))
    assert scene.round() == {"n1:9", "n2:9"}


def test_the_core_takes_the_fetched_table_when_it_runs_again() -> None:
    """All nodes that it knows may have left by then."""
    scene = Scene()
    scene.become(table := moved(FIRST, "n2"))
    scene.round()
    scene.core.tick(scene.now)
    assert scene.core.table == table
    assert scene.core.addresses_of_leaders([PARTITION]) == ("n2:1",)


@pytest.mark.parametrize("offered", [replace(FIRST, version=1), replace(FIRST, cluster=b"x" * 16, version=99)])
def test_the_core_ignores_an_older_table_and_that_of_another_cluster(offered: Table) -> None:
    core = Scene().core
    core.offer_table(offered)
    core.tick(0.0)
    assert core.table == FIRST


def test_keepalives_follow_the_core_into_another_cluster() -> None:
    scene = Scene()
    scene.become(moved(FIRST, "n2"))
    scene.round()
    scene.become(other := replace(FIRST, cluster=b"x" * 16))
    scene.core.table = other
    scene.round()
    assert {(message.cluster, message.table_version) for message in scene.traffic} == {(other.cluster, other.version)}


def test_the_new_leader_learns_that_the_client_closes() -> None:
    scene = Scene()
    scene.become(table := moved(FIRST, "n2"))
    scene.round()
    assert ("n2:1", Disconnect(CLUSTER, 0, 0, table.version, CLIENT)) in scene.keepalives.disconnects(CLIENT)
