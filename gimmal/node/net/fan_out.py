"""Sends the messages of `gimmal.node.pubsub.routes` to subscribers, each through the socket that its link uses."""

from collections.abc import Callable
from typing import Final

import zmq

from gimmal.node.net.sockets import ClientSocket, SubscriberSocket
from gimmal.node.net.subscribers import Sent
from gimmal.node.pubsub.routes import Delivery, Link
from gimmal.wire.codec import encode
from gimmal.wire.messages import Relayed

_COPIED_BYTES_MAX: Final = 1_024
"""A frame up to this size is copied for each link, which is faster than to share its buffer."""

_ENTRY_BYTES: Final = 256
"""About the memory of a message in one queue of libzmq, without its topic and its frame."""


class FanOut:
    """The sockets for direct and for relayed links. `on_slow` is called when a link begins to miss messages.

    `all_queues_bytes` is the field of the `Sent` that `take_sent` would return now.
    """

    def __init__(self, subscribers: SubscriberSocket, clients: ClientSocket, on_slow: Callable[[], None]) -> None:
        self.all_queues_bytes = 0
        self._one_queue_bytes = 0
        self._subscribers = subscribers
        self._clients = clients
        self._on_slow = on_slow

    def send(self, delivery: Delivery) -> list[Link]:
        """Send a message. Return the links that may miss it because their queues are full."""
        topic, message, links = delivery
        frame = encode(message)
        self._count(len(topic), len(frame), len(links))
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

    def take_sent(self) -> Sent:
        """Return what was sent since the last call of this method."""
        sent = Sent(self._one_queue_bytes, self.all_queues_bytes)
        self._one_queue_bytes = self.all_queues_bytes = 0
        return sent

    def _count(self, topic_bytes: int, frame_bytes: int, link_count: int) -> None:
        entry_bytes = _ENTRY_BYTES + topic_bytes
        copies = link_count if frame_bytes <= _COPIED_BYTES_MAX else 1
        self._one_queue_bytes += entry_bytes + frame_bytes
        self.all_queues_bytes += link_count * entry_bytes + copies * frame_bytes


def _shared(frame: bytes) -> bytes | zmq.Frame:
    return frame if len(frame) <= _COPIED_BYTES_MAX else zmq.Frame(frame, copy=True)
