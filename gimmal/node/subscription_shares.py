"""Gives each client a share of the subscriptions and patterns of a node, so that it cannot use up those of others.

A connection has a limit of patterns. With keys, all connections of one client together have half of the node's limits.
"""

from collections import Counter
from collections.abc import Hashable

from gimmal.wire import limits, topics


class SubscriptionShares:
    """The receivers (`gimmal.wire.topics`) of connections, by descriptor, and of clients, by name.

    A receiver belongs to a `peer` of the client socket. All connections of the XPUB are the empty peer, because it
    reports the end of a receiver without the connection.
    """

    def __init__(self) -> None:
        self._holders: dict[tuple[bytes, bytes], tuple[int, str]] = {}  # by peer and receiver
        self._receivers: Counter[str] = Counter()  # by name
        self._patterns: dict[Hashable, Counter[bytes]] = {}  # receivers by descriptor or name, then by topic

    def add(self, receiver: bytes, descriptor: int, name: str, peer: bytes = b"") -> str:
        """Count a receiver, or return why it is refused. Without a `name`, only the limit of a connection applies."""
        topic = topics.topic_received(receiver)
        is_pattern = topic[:1] == topics.PATTERN
        if (peer, receiver) in self._holders or not (name or is_pattern):
            return ""
        if is_pattern and self._is_full(descriptor, topic, limits.PATTERNS_PER_CONNECTION_MAX):
            return f"this connection has reached {limits.PATTERNS_PER_CONNECTION_MAX} patterns"
        if name and is_pattern and self._is_full(name, topic, limits.PATTERNS_MAX // 2):
            return f"client {name!r} has reached {limits.PATTERNS_MAX // 2} patterns"
        if name and self._receivers[name] >= limits.RECEIVERS_MAX // 2:
            return f"client {name!r} has reached {limits.RECEIVERS_MAX // 2} subscriptions"
        self._holders[peer, receiver] = descriptor, name
        self._receivers[name] += 1
        for holder in (descriptor, name) if is_pattern else ():
            self._patterns.setdefault(holder, Counter())[topic] += 1
        return ""

    def _is_full(self, holder: Hashable, topic: bytes, most: int) -> bool:
        patterns = self._patterns.get(holder, ())
        return len(patterns) >= most and topic not in patterns

    def remove(self, receiver: bytes, peer: bytes = b"") -> None:
        """Stop counting a receiver, if it counts."""
        holders = self._holders.pop((peer, receiver), None)
        if holders is None:
            return
        self._receivers[holders[1]] -= 1
        topic = topics.topic_received(receiver)
        for holder in holders if topic[:1] == topics.PATTERN else ():
            patterns = self._patterns[holder]
            patterns[topic] -= 1
            if not patterns[topic]:
                del patterns[topic]
            if not patterns:
                del self._patterns[holder]

    def on_event(self, event: bytes, descriptor: int, name: str) -> str:
        """Count a subscription event of the XPUB, or return why it is refused."""
        if event[:2] == b"\1" + topics.RECEIVER:
            return self.add(event[1:], descriptor, name)
        if event[:1] == b"\0":
            self.remove(event[1:])
        return ""
