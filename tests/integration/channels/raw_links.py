"""Speaks the protocol of subscribers on a bare socket, for tests that misbehave on it."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from random import Random

import zmq

import gimmal
from gimmal.wire import topics
from tests.integration.waiting import PATIENCE_S, wait_until


def open_link(socket: "zmq.Socket[bytes]") -> bytes:
    """Open a link on a connected XSUB socket, and return its name when the node has greeted it."""
    name = topics.new_link(Random())
    socket.send(topics.SUBSCRIBED + name)
    assert socket.poll(int(1000 * PATIENCE_S)), "the node has not greeted the link"
    socket.recv_multipart()
    return name


@contextmanager
def subscribers_with_small_buffers(db: gimmal.Client, channels: Sequence[str]) -> Iterator[list["zmq.Socket[bytes]"]]:
    """Yield a subscribed socket for each item of `channels`. What a test does not read waits at the only node."""
    (node,) = db.cluster().nodes
    with zmq.Context() as context, ExitStack() as stack:
        sockets = [stack.enter_context(context.socket(zmq.XSUB)) for _ in channels]
        for socket, channel in zip(sockets, channels, strict=True):
            socket.setsockopt(zmq.RCVHWM, 1)
            socket.setsockopt(zmq.RCVBUF, 4_096)
            socket.setsockopt(zmq.LINGER, 0)
            socket.connect(f"tcp://{node.addresses['default'].pubsub}")
            topic = topics.topic_of(topics.CHANNEL, channel.encode())
            link = open_link(socket)
            socket.send(link + topics.SUBSCRIBED + topics.receiver_of(os.urandom(topics.TOKEN_BYTES), topic))
        counts = Counter(channels)
        wait_until(lambda: all(db.publish(name, b"") == counts[name] for name in counts), "all have subscribed")
        yield sockets
