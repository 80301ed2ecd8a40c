"""The connections by which a client with a key subscribes at the client addresses of nodes.

A node replies to the first `Subscribe` of each connection. A client that may subscribe to all channels then continues
at the pub/sub address. Other clients send all their receivers, and from then on the changes. ZeroMQ reconnects without
notice, so a link sends a `Subscribe` every second. Protocol: `docs/channels.md`.
"""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import zmq

from gimmal.client.sockets import NodeSockets, Socket
from gimmal.security.key_pairs import ClientKey
from gimmal.wire import limits, topics
from gimmal.wire.codec import encode
from gimmal.wire.messages import Subscribe


@dataclass(slots=True)
class RelayLink:
    """The connection to one node. `subscribed` has the topics that a SUB socket would have."""

    client_address: str
    socket: Socket
    subscribed: set[bytes] = field(default_factory=set)
    is_relaying: bool = False
    _events: list[bytes] = field(default_factory=list)

    def change(self, topic: bytes, *, is_subscribed: bool) -> None:
        """Add or remove a topic with the next `flush`."""
        (self.subscribed.add if is_subscribed else self.subscribed.discard)(topic)
        if self.is_relaying and topic[:1] == topics.RECEIVER:
            self._events.append(bytes([is_subscribed]) + topic)

    def subscribe_all(self) -> None:
        """Send all receivers, for a new connection."""
        self.is_relaying = True
        self._events += [b"\1" + topic for topic in self.subscribed if topic[:1] == topics.RECEIVER]
        self.flush()

    def flush(self) -> None:
        """Send the changes; without any, an empty message."""
        events, self._events = self._events, []
        for begin in range(0, max(1, len(events)), limits.SUBSCRIBE_MAX):
            message = Subscribe(b"", 0, 0, 0, tuple(events[begin : begin + limits.SUBSCRIBE_MAX]))
            with contextlib.suppress(zmq.Again):  # there is no connection, and the next one gets all receivers
                self.socket.send(encode(message), zmq.NOBLOCK)


class RelayLinks:
    """The links of one client, `by_address`: the pub/sub address of the node. Arguments are those of `NodeSockets`."""

    def __init__(
        self, options: Mapping[zmq.SocketOption, int], on_found: Callable[[], None], key: ClientKey | None
    ) -> None:
        self.sockets = NodeSockets(zmq.DEALER, options, on_found, key)
        self.by_address: dict[str, RelayLink] = {}

    def open(self, address: str, client_address: str) -> Socket:
        """Open a link to a client address that has none. Raises NoRoute if no descriptor is left."""
        link = self.by_address[address] = RelayLink(client_address, self.sockets.open(client_address))
        return link.socket

    def addresses_at(self, client_address: str) -> list[str]:
        """Return the pub/sub addresses whose links use a client address."""
        return [address for address, link in self.by_address.items() if link.client_address == client_address]

    def close(self, address: str) -> None:
        """Close a link, if there is one."""
        link = self.by_address.pop(address, None)
        if link is not None:
            self.sockets.close(link.client_address)
