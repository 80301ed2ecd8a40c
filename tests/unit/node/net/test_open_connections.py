"""The list of connected peers, from socket monitor events and message descriptors."""

import socket
import struct

import pytest

from gimmal.node.net.accepted import AcceptedConnection, DescriptorView
from gimmal.node.net.sockets import OpenConnections


def test_a_peer_is_connected_from_its_first_message_to_the_end_of_its_connection() -> None:
    connections, ended = OpenConnections(), list[bytes]()
    connections.on_ended = ended.append
    connections.on_accepted(7)
    assert b"a" not in connections.descriptor_by_peer
    connections.add(b"a", 7)
    assert b"a" in connections.descriptor_by_peer
    connections.on_closed(7)
    assert not connections.is_open(b"a")
    assert ended == [b"a"]


def test_waiting_events_are_read_first() -> None:
    connections = OpenConnections()
    waiting = [connections.on_accepted]

    def read_events() -> None:
        while waiting:
            waiting.pop()(7)

    connections.read_events = read_events
    connections.add(b"a", 7)
    assert connections.is_open(b"a")
    waiting.append(connections.on_closed)
    assert not connections.is_open(b"a")


def numbered(number: int) -> bytes:
    """Return the identity that a ROUTER gives to a connection."""
    return struct.pack(">xI", number % 2**32)


def test_a_late_message_does_not_open_a_connection_again() -> None:
    connections = OpenConnections()
    connections.on_accepted(7)
    connections.on_closed(7)
    connections.add(numbered(1), 7)
    assert not connections.descriptor_by_peer
    connections.on_accepted(7)
    connections.add(numbered(2), 7)
    connections.add(numbered(1), 7)  # the descriptor belongs to another connection now
    assert list(connections.descriptor_by_peer) == [numbered(2)]


@pytest.mark.parametrize("late", [1, 2**32 - 1])
def test_a_late_message_does_not_hide_the_connection_that_has_its_descriptor_now(late: int) -> None:
    connections, ended = OpenConnections(), list[bytes]()
    connections.on_ended = ended.append
    connections.on_accepted(7)
    connections.on_closed(7)
    connections.on_accepted(7)
    connections.add(numbered(late), 7)
    connections.add(numbered(late + 1), 7)
    assert list(connections.descriptor_by_peer) == [numbered(late + 1)]
    assert ended == [numbered(late)]


def test_a_descriptor_that_is_used_again_ends_its_previous_connection() -> None:
    connections, ended = OpenConnections(), list[bytes]()
    connections.on_ended = ended.append
    connections.on_accepted(7)
    connections.add(b"a", 7)
    connections.on_accepted(7)
    assert ended == [b"a"]


def test_a_descriptor_may_belong_to_another_socket_when_its_connection_is_examined() -> None:
    view = DescriptorView()
    ours, other = socket.socketpair()
    with ours, other, pytest.raises(OSError, match="was closed"):
        AcceptedConnection(view, ours.fileno(), 7700)
    view.close()
