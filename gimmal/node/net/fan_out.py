"""Sends the messages of `gimmal.node.pubsub.routes` to subscribers, each through the socket that its link uses."""

from collections.abc import Callable
from typing import Final

import zmq

from gimmal.node.net.sockets import ClientSocket, SubscriberSocket
from gimmal.node.pubsub.routes import Delivery, Link
from gimmal.wire.codec import encode
from gimmal.wire.messages import Relayed

_COPIED_BYTES_MAX: Final = 1_024
"""A frame up to this size is copied for each link, which is faster than to share its buffer."""


class FanOut:
    """The sockets for direct and for relayed links. `on_slow` is called when a link begins to miss messages.

    `sent_bytes` counts each message once, however many links get it. The caller may reset it.
    """

    def __init__(self, subscribers: SubscriberSocket, clients: ClientSocket, on_slow: Callable[[], None]) -> None:
        self.sent_bytes = 0
        self._subscribers = subscribers
        self._clients = clients
        self._on_slow = on_slow

    def send(self, delivery: Delivery) -> list[Link]:
        """Send a message. Return the links that may miss it because their queues are full."""
        topic, message, links = delivery
        frame = encode(message)
        self.sent_bytes += len(frame)
        direct = _shared(frame)
        relayed: bytes | zmq.Frame | None = None
        full: list[Link] = []
        for link in links:
            if link.is_relayed:
                if relayed is None:
                    relayed = _shared(encode(Relayed(b"", 0, 0, 0, topic, frame)) if topic else frame)
                is_sent = self._clients.send(link.name, relayed) or not self._clients.connections.is_open(link.name)
            else:
                is_sent = self._subscribers.send(link.name + topic, direct)
                if not is_sent:
                    link.may_drop = True  # an XPUB reports only the first drop, and not when the queue has room again
            if not is_sent or link.may_drop:
                full.append(link)
            if not is_sent and not link.is_slow:
                self._on_slow()
            link.is_slow = not is_sent
        return full


def _shared(frame: bytes) -> bytes | zmq.Frame:
    return frame if len(frame) <= _COPIED_BYTES_MAX else zmq.Frame(frame, copy=True)
