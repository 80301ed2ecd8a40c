"""Speaks the protocol of subscribers on a bare socket, for tests that misbehave on it."""

from random import Random

import zmq

from gimmal.wire import topics
from tests.integration.waiting import PATIENCE_S


def open_link(socket: "zmq.Socket[bytes]") -> bytes:
    """Open a link on a connected XSUB socket, and return its name when the node has greeted it."""
    name = topics.new_link(Random())
    socket.send(topics.SUBSCRIBED + name)
    assert socket.poll(int(1000 * PATIENCE_S)), "the node has not greeted the link"
    socket.recv_multipart()
    return name
