"""Limits for the number of connections, and for their input."""

from types import SimpleNamespace
from typing import Any

import pytest

from gimmal.node.net.accepted import network_of
from gimmal.node.net.connections import Connection, ConnectionLimits, shares
from gimmal.system.calls import Traffic
from gimmal.system.facilities import tcp_support
from gimmal.wire.limits import INPUT_BYTES_MAX


class Fake:
    """A connection whose counters the test sets."""

    descriptor = 7

    def __init__(self, network: str = "a", *, is_admitted: bool = True) -> None:
        self.network = network
        self.sent_bytes = 100 + is_admitted
        self.received_bytes = self.read_bytes = self.checks = 0
        self.is_open = True
        accepted: Any = self
        bound: Any = SimpleNamespace(
            refusal_bytes_max=100, connections=SimpleNamespace(read_bytes=lambda _: self.read_bytes)
        )
        self.connection = Connection(accepted, bound, 0.0)

    def traffic(self) -> Traffic | None:
        self.checks += 1
        return Traffic(b"", 0.0, self.sent_bytes, self.received_bytes) if self.is_open else None

    def reset(self) -> None:
        self.is_open = False

    def is_overrun(self, *, received: int = 0, read: int = 0, now_s: float = 0.0) -> bool:
        self.received_bytes += received
        self.read_bytes += read
        return self.connection.has_sent_too_much(now_s)


def added(limits: ConnectionLimits, network: str, count: int, *, is_admitted: bool = True) -> list[Fake]:
    fakes = [Fake(network, is_admitted=is_admitted) for _ in range(count)]
    for fake in fakes:
        limits.add(fake.connection)
    return fakes


def open_count(fakes: list[Fake]) -> int:
    return sum(fake.is_open for fake in fakes)


def test_one_address_cannot_use_the_connections_of_others() -> None:
    limits = ConnectionLimits(100, 10)
    assert open_count(added(limits, "a", 50)) == 10
    assert open_count(added(limits, "b", 5)) == 5
    assert (len(limits), limits.closed) == (15, 40)


def test_all_addresses_together_have_a_limit() -> None:
    limits = ConnectionLimits(20, 10)
    assert [open_count(added(limits, network, 10)) for network in "abc"] == [10, 10, 0]


def test_without_counters_a_new_connection_replaces_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    support = tcp_support()._replace(has_counters=False)
    monkeypatch.setattr("gimmal.node.net.connections.tcp_support", lambda: support)
    fakes = added(ConnectionLimits(2, 2), "a", 3, is_admitted=False)
    assert [fake.is_open for fake in fakes] == [True, True, False]


@pytest.mark.parametrize("network", ["a", "b"])
def test_a_new_connection_replaces_the_oldest_that_is_not_admitted(network: str) -> None:
    limits = ConnectionLimits(10, 10)
    clients, strangers = added(limits, "a", 4), added(limits, "a", 6, is_admitted=False)
    new = added(limits, network, 2, is_admitted=False)
    assert [fake.is_open for fake in strangers] == [False, False, True, True, True, True]
    assert (open_count(clients + new), len(limits)) == (6, 10)


@pytest.mark.parametrize("is_admitted", [True, False])
def test_admitted_connections_are_never_replaced_and_rarely_checked(*, is_admitted: bool) -> None:
    limits = ConnectionLimits(100, 100)
    clients = added(limits, "a", 100)
    assert open_count(added(limits, "a", 500, is_admitted=is_admitted)) == 0
    assert open_count(clients) == 100
    assert max(fake.checks for fake in clients) == 1


def test_an_ended_connection_no_longer_counts() -> None:
    limits = ConnectionLimits(10, 10)
    for fake in added(limits, "a", 10):
        limits.remove(fake.connection)
        limits.remove(fake.connection)
    assert (len(limits), limits._by_network) == (0, {})
    assert open_count(added(limits, "a", 10)) == 10


def test_an_ended_connection_makes_room_although_its_end_was_not_reported() -> None:
    limits = ConnectionLimits(10, 10)
    for fake in added(limits, "a", 10):
        fake.reset()
    assert open_count(added(limits, "a", 10)) == 10


def test_only_input_that_was_not_read_counts() -> None:
    client = Fake()
    assert not client.is_overrun(received=INPUT_BYTES_MAX)
    assert not any(client.is_overrun(received=10**9, read=10**9) for _ in range(3))
    assert client.is_overrun(received=1)


def test_heartbeats_do_not_add_up_and_an_idle_time_gives_no_credit() -> None:
    client, year_s = Fake(), 365 * 24 * 3600
    assert not client.is_overrun(received=400 * year_s, now_s=year_s)
    assert client.is_overrun(received=INPUT_BYTES_MAX + 1, now_s=year_s)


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
    ("descriptors", "expected"),
    [(65_536, (61_888, 1_024)), (20_000, (16_352, 1_024)), (1_024, (512, 128)), (64, (32, 8))],
)
def test_clients_leave_descriptors_for_links_to_nodes(descriptors: int, expected: tuple[int, int]) -> None:
    assert shares(descriptors) == expected
