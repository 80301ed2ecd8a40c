"""Limits for the number of connections."""

import math
import socket
from contextlib import closing

import pytest

from gimmal.node.net.backpressure import DescriptorView
from gimmal.node.net.connections import (
    ADDRESSES_MAX,
    IDLE_S,
    AcceptedConnection,
    ConnectionLimits,
    ConnectionRates,
    network_of,
    shares,
)


class FakeConnection:
    """A connection whose idle time the test sets."""

    def __init__(self, network: str, idle_s: float = 0.0) -> None:
        self.network = network
        self.seconds = idle_s
        self.is_open = True
        self.checks = 0

    def idle_s(self) -> float:
        self.checks += 1
        return self.seconds

    def shut_down(self) -> None:
        self.is_open = False


def added(limits: ConnectionLimits, network: str, count: int, idle_s: float = 0.0) -> list[FakeConnection]:
    connections = [FakeConnection(network, idle_s) for _ in range(count)]
    for connection in connections:
        limits.add(connection, 0.0)
    return connections


def open_count(connections: list[FakeConnection]) -> int:
    return sum(connection.is_open for connection in connections)


def test_one_address_cannot_use_the_connections_of_others() -> None:
    limits = ConnectionLimits(100, 10)
    assert open_count(added(limits, "a", 50)) == 10
    assert open_count(added(limits, "b", 5)) == 5
    assert (len(limits), limits.closed) == (15, 40)


def test_all_addresses_together_have_a_limit() -> None:
    limits = ConnectionLimits(20, 10)
    assert [open_count(added(limits, network, 10)) for network in "abc"] == [10, 10, 0]


@pytest.mark.parametrize("network", ["a", "b"])
def test_a_new_connection_replaces_an_idle_one(network: str) -> None:
    limits = ConnectionLimits(600, 600)
    idle = added(limits, "a", 600, IDLE_S)
    (new,) = added(limits, network, 1)
    assert new.is_open
    assert open_count(idle) == 599
    assert len(limits) == 600


def test_active_connections_are_never_closed() -> None:
    limits = ConnectionLimits(100, 100)
    active = added(limits, "a", 99)
    idle = added(limits, "a", 1, IDLE_S)
    new = added(limits, "a", 100)
    assert open_count(active) == 99
    assert (open_count(idle), open_count(new)) == (0, 1), "the idle one is found after some attempts"
    assert max(connection.checks for connection in active) <= 100 * 16 // 99 + 2, "the checks take turns"


def test_an_ended_connection_no_longer_counts() -> None:
    limits = ConnectionLimits(10, 10)
    for connection in added(limits, "a", 10):
        limits.remove(connection)
        limits.remove(connection)
    assert len(limits) == 0
    assert open_count(added(limits, "a", 10)) == 10


def test_an_ended_connection_makes_room_although_its_end_was_not_reported() -> None:
    limits = ConnectionLimits(10, 10)
    added(limits, "a", 10, math.inf)
    assert open_count(added(limits, "a", 10)) == 10


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("10.0.0.1", "10.0.0.2", False),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("::ffff:10.0.0.1", "::ffff:10.0.0.2", False),
        ("2001:db8:1:2::1", "2001:db8:1:2:ffff::9", True),
        ("2001:db8:1:2::1", "2001:db8:1:3::1", False),
        ("fe80::1%eth0", "fe80::2", True),
    ],
)
def test_connections_are_counted_for_a_network(first: str, second: str, *, is_same: bool) -> None:
    assert (network_of(first) == network_of(second)) is is_same


@pytest.mark.parametrize(
    ("descriptors", "expected"), [(65_536, (63_680, 512)), (20_000, (18_144, 512)), (1_024, (512, 128)), (64, (32, 8))]
)
def test_clients_leave_descriptors_for_links_to_nodes(descriptors: int, expected: tuple[int, int]) -> None:
    assert shares(descriptors) == expected


def test_an_address_opens_a_limited_number_of_connections_per_second() -> None:
    limits = ConnectionLimits(10_000, 1_000)

    def accepted(network: str, now_s: float) -> int:
        connections = [FakeConnection(network) for _ in range(1_500)]
        for connection in connections:
            limits.add(connection, now_s)
            limits.remove(connection)
        return open_count(connections)

    assert [accepted("a", now_s) for now_s in (0.0, 1.0, 3.0)] == [1_000, 100, 200]
    assert accepted("b", 3.0) == 1_000
    assert accepted("a", 1_000.0) == 1_000


@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1", "::1"])
def test_loopback_has_no_limit_of_connections_per_second(host: str) -> None:
    rates = ConnectionRates(1_000)
    assert all(rates.admit(network_of(host), 0.0) for _ in range(2_000))


def test_the_rates_of_a_limited_number_of_addresses_are_stored() -> None:
    rates = ConnectionRates(1_000)
    assert all(rates.admit(number, 0.0) for number in range(ADDRESSES_MAX + 10))
    assert len(rates._buckets) == ADDRESSES_MAX


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="the machine has no IPv6")
def test_the_whole_address_of_a_peer_is_read_from_an_ipv6_socket() -> None:
    """libzmq also accepts IPv4 connections with such a socket."""
    with (
        socket.create_server(("::ffff:127.0.0.1", 0), family=socket.AF_INET6, dualstack_ipv6=True) as server,
        socket.create_connection(("127.0.0.1", server.getsockname()[1]), source_address=("127.0.0.9", 0)),
        server.accept()[0] as accepted,
        closing(DescriptorView()) as view,
    ):
        assert AcceptedConnection(view, accepted.fileno()).network == "127.0.0.9"
