"""The keepalive thread of a simulated client: the real `Keepalives`, with simulated connections in place of sockets."""

import math
from random import Random
from typing import TYPE_CHECKING

from gimmal.client.core.calls import Calls
from gimmal.client.core.keepalives import Keepalives
from gimmal.client.deliveries import Deliveries
from gimmal.client.net.keepalive import QUEUED_FRAMES_MAX
from gimmal.wire.messages import Message

if TYPE_CHECKING:
    from tests.sim.cluster.client import ClientMachine, Clients
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.world import World


class KeepaliveThread:
    """Sends the keepalives for the `deliveries` of a client, until it is stopped. `Clients` drives it like a core.

    Like the real thread, it reads replies only from time to time. Its sockets keep a few messages until they are
    connected, and it learns that a node is unreachable only when they are full.
    """

    def __init__(self, world: "World", clients: "Clients", machine: "ClientMachine", deliveries: Deliveries) -> None:
        self.deliveries = deliveries
        self.links: dict[str, list[Message]] = {}  # what waits in each socket; replaced when the addresses change
        self._core = machine.core
        self._keepalives = Keepalives(Random(deliveries.client))
        self._connected: set[str] = set()
        self._received: list[tuple[str, Message]] = []
        self._started_at = world.now
        self._is_stopped = False
        self._thread = clients.add_beside(machine, self)

    def is_connected_to(self, host: "Host") -> bool:
        """Return whether keepalives reach the process of a machine."""
        connections = filter(None, self._thread.connections.values())
        return any(connection.host is host and not connection.is_broken for connection in connections)

    def stop(self) -> None:
        """Send nothing more, as if the process were killed."""
        self._is_stopped, self.links = True, {}

    def next_deadline(self) -> float:
        return math.inf if self._is_stopped else max(self._started_at, self._keepalives.due_at)

    def tick(self, now: float) -> Calls:
        keepalives, deliveries = self._keepalives, self.deliveries
        received, self._received = self._received, []
        for address, message in received:
            keepalives.receive(address, message)
        outbox = keepalives.tick(self._core, deliveries.client, deliveries.partitions, now)
        if keepalives.addresses != list(self.links):
            self.links = {address: self.links.get(address, []) for address in keepalives.addresses}
            self._connected.intersection_update(self.links)
        for address, message in outbox:
            if len(self.links[address]) < QUEUED_FRAMES_MAX:
                self.links[address].append(message)
            else:
                keepalives.on_unreachable(address)
        return []

    def drain(self) -> list[tuple[str, Message]]:
        outbox: list[tuple[str, Message]] = []
        for address, waiting in self.links.items():
            if address in self._connected:
                outbox += [(address, message) for message in waiting]
                waiting.clear()
        return outbox

    def receive(self, address: str, message: Message, now: float) -> Calls:
        self._received.append((address, message))
        return []

    def on_ready(self, address: str) -> None:
        self._connected.add(address)

    def on_unready(self, address: str) -> None:
        self._connected.discard(address)

    def on_blocked(self, address: str, message: Message) -> None:
        """Lose a message with its connection."""
