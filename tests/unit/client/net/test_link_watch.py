"""A client with credentials replaces a socket only if it has seen that the socket has no connection."""

from random import Random
from unittest.mock import Mock

import pytest

from gimmal.client.core.machine import ClientCore
from gimmal.client.net.diagnosis import Diagnosis
from gimmal.client.net.handshakes import Event
from gimmal.client.net.link_watch import LinkWatch
from gimmal.client.net.monitor import REFUSALS
from gimmal.client.net.sockets import NodeSockets

NODE = "127.0.0.1:7700"
IDLE_S = 60.0


@pytest.mark.parametrize("has_connected", [True, False])
def test_an_idle_client_reads_a_socket_before_it_gives_up_on_it(
    monkeypatch: pytest.MonkeyPatch, has_connected: bool
) -> None:
    examined: list[str] = []
    monkeypatch.setattr(Diagnosis, "examine", lambda _, address: examined.append(address))
    core = ClientCore([NODE], None, Random(0), 0.0)
    sockets = Mock(NodeSockets, found_by_address={}, watched_events=REFUSALS)
    sockets.take_events.return_value = []
    watch = LinkWatch(core, sockets, Mock())
    assert not watch.check((), 0.0)
    assert not watch.check((), IDLE_S), "its first call has only read the socket of another node"
    if has_connected:
        core.on_ready(NODE)
    assert watch.check((), 2 * IDLE_S) == examined == ([] if has_connected else [NODE])


def test_searches_for_the_key_of_a_node_do_not_keep_a_dead_socket_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """ZeroMQ has given up without an event, and each search finds the key that the socket already expects."""
    monkeypatch.setattr(Diagnosis, "examine", lambda *_: None)
    events: list[Event] = []
    sockets = Mock(NodeSockets, found_by_address={NODE: Mock()}, watched_events=REFUSALS)
    sockets.search.side_effect = lambda _: events.append(Event.BEGAN)
    sockets.take_events.side_effect = lambda _: [events.pop() for _ in range(len(events))]
    watch = LinkWatch(ClientCore([NODE], None, Random(0), 0.0), sockets, Mock())
    assert any(watch.check((), tenths / 10) for tenths in range(300))
    assert sockets.search.call_count > 1
