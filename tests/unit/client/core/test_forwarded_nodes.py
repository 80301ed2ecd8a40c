"""A client reaches a node at a seed if, and only as long as, its advertised address does not lead to it."""

from random import Random

import pytest

from gimmal.client.cluster_info import cluster_info
from gimmal.client.core.keepalives import Keepalives
from gimmal.cluster.table import Table
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import FetchStatus, Request, Status
from tests.harness.cluster.fake_network import CLUSTER, FakeClient, World, three_nodes
from tests.harness.cluster.tables import StaticNode, static_table

ADVERTISED = ["h1:1", "h2:1", "h3:1"]
TUNNELS = ["t:1", "t:2", "t:3"]


class Tunnels(World):
    """Each node is also behind a tunnel. Only the tunnels can be reached at first."""

    def __init__(self, table: Table | None = None) -> None:
        super().__init__(table=table or three_nodes(4))
        self.nodes = list(self.cores.values())
        self.keys = [self.keys_of(address, 1)[0] for address in self.cores]
        self.disconnected.update(ADVERTISED)
        self.cores.update(zip(TUNNELS, self.nodes, strict=True))

    def _deliver_to_node(self, address: str, client: FakeClient, frame: bytes) -> None:
        if type(decode(frame)) is not FetchStatus:
            super()._deliver_to_node(address, client, frame)
        elif core := self.cores.get(address):
            self.send(address, client, encode(Status(*core.header(), (("name", core.name),))), is_to_node=False)

    def count(self, client: FakeClient) -> list[int]:
        """Increment a key on each node, and return the results."""
        outcomes = [client.incr(key) for key in self.keys]
        self.run(5.0)
        return [outcome.result() for outcome in outcomes]


def addresses(client: FakeClient) -> list[str]:
    return [node.address for node in cluster_info(client.core).nodes]


def test_tunnels_that_exchange_their_nodes() -> None:
    world = Tunnels()
    client = world.connect(TUNNELS)
    assert world.count(client) == [1, 1, 1]
    world.cores.update(zip(TUNNELS, reversed(world.nodes), strict=True))
    assert world.count(client) == [2, 2, 2]
    assert addresses(client) == TUNNELS[::-1]


def test_tunnels_at_the_ports_that_other_nodes_advertise() -> None:
    ports = [f"127.0.0.1:77{number}0" for number in range(3)]
    rows = [StaticNode(f"n{number}", port, f"h{number}:2", f"h{number}:3") for number, port in enumerate(ports)]
    world = Tunnels(static_table(CLUSTER, rows, 4))
    world.cores.update(zip(ports, reversed(world.nodes), strict=True))
    assert world.count(world.connect(ports)) == [1, 1, 1]


def test_the_error_names_the_nodes_without_a_seed_until_it_is_up() -> None:
    world = Tunnels()
    world.disconnected.update(TUNNELS[1:])
    client = world.connect(TUNNELS)
    outcome = client.incr(world.keys[1])
    world.run(6.0)
    assert "no address leads to n2, n3 from here: if you forward ports, add a seed for each" in str(outcome.error())
    world.disconnected.difference_update(TUNNELS)
    assert world.count(client) == [1, 1, 1]


@pytest.mark.parametrize("delay_s", [0.001, 0.15])
def test_a_load_balancer_gets_no_operation_while_the_advertised_addresses_work(delay_s: float) -> None:
    world = Tunnels()
    world.disconnected.clear()
    world.fate = lambda address, message: delay_s
    client = world.join(["t:1"])
    for _ in range(50):
        world.run(0.03)
        assert not client.core.address_book.forwarded
    assert world.count(client) == [1, 1, 1]
    assert {address for address, message in client.requests if isinstance(message, Request)} == set(ADVERTISED)


def test_a_load_balancer_that_reconnects_first_is_not_taken_for_a_tunnel() -> None:
    world = Tunnels()
    world.disconnected.clear()
    client = world.connect(["t:1"])
    world.run(10.0)
    world.disconnected.add("h1:1")
    client.look()
    world.run(0.5)
    assert addresses(client) == ADVERTISED


def test_keepalives_go_to_every_address_that_may_lead_to_a_forwarded_node() -> None:
    client = Tunnels().connect(TUNNELS)
    outbox = Keepalives(Random(1)).tick(client.core, bytes(16), lambda: [0], 0.0)
    assert {address for address, _ in outbox} == {*TUNNELS, *ADVERTISED}


def test_seeds_that_nodes_advertise_are_not_asked_for_their_names() -> None:
    world = Tunnels()
    world.disconnected.clear()
    client = world.join(ADVERTISED)
    world.run(1.0)
    client.look()
    world.run(100.0)
    assert not client.sent(FetchStatus)


def test_an_advertised_address_rests_and_is_tried_again() -> None:
    world = Tunnels()
    client = world.connect(TUNNELS)
    world.run(20.0)
    assert list(client.core.links) == TUNNELS
    world.disconnected.clear()
    world.run(60.0)
    assert addresses(client) == ADVERTISED


@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "silent"])
def test_a_call_tries_the_advertised_address_when_a_tunnel_fails(is_closed: bool) -> None:
    world = Tunnels()
    client = world.connect(TUNNELS)
    world.run(20.0)
    world.disconnected = {"t:1"} if is_closed else set()
    del world.cores["t:1"]
    assert world.count(client) == [1, 1, 1]


@pytest.mark.parametrize(("timeout", "expected"), [(5.0, TUNNELS), (0.05, ADVERTISED)])
def test_a_request_for_the_table_waits_for_the_addresses_if_it_has_time(timeout: float, expected: list[str]) -> None:
    world = Tunnels()
    client = world.join(TUNNELS)
    world.run(0.01)
    outcome = client.look(timeout)
    while not outcome.is_done:
        world.run(0.005)
    outcome.result()
    assert addresses(client) == expected


def test_a_node_of_another_cluster_with_the_same_name_is_not_taken_for_ours() -> None:
    world = Tunnels()
    world.disconnected.clear()
    world.cores.update(World(table=three_nodes(4, cluster=b"x" * 16)).cores)
    client = world.connect(TUNNELS)
    assert world.count(client) == [1, 1, 1]
    assert addresses(client) == TUNNELS
