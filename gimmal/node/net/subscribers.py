"""Limits the memory that pub/sub subscribers occupy on a node, with their subscribed topics."""

from typing import Final

from gimmal.node.clients import Usage
from gimmal.node.pubsub.routes import NO_CONNECTION
from gimmal.wire import limits, topics

_BYTES_PER_BYTE: Final = 50


class TopicMemory:
    """The topics of all connections, which are named by their descriptors.

    libzmq stores a topic before the node sees it, also one that the node refuses or does not know. Each byte that no
    other topic shares takes about 50 bytes.
    """

    def __init__(self) -> None:
        self.usage = Usage(limits.TOPICS_BYTES_MAX, limits.TOPICS_TOTAL_BYTES_MAX, limits.TOPICS_SHARE_BYTES)
        self._owners: dict[bytes, int] = {}

    def on_event(self, event: bytes, descriptor: int) -> bool:
        """Process a subscription event of a connection; return whether the connection exceeds its limit."""
        topic, peer = event[1:], descriptor
        if event[:1] == topics.SUBSCRIBED:
            if topic not in self._owners:
                self._owners[topic] = peer
                self.usage.add(peer, _BYTES_PER_BYTE * len(topic))
        elif event[:1] == topics.UNSUBSCRIBED and topic in self._owners:
            peer = self._owners.pop(topic)
            self.usage.subtract(peer, _BYTES_PER_BYTE * len(topic))
        return descriptor != NO_CONNECTION and self.usage.is_exceeded_by(descriptor)
