"""A simulated network of `Membership` machines: one heap of events, one seed, no real time.

A message takes 0.2 to 2 ms, or is lost. A stalled node handles nothing; afterwards it reads what has arrived and then
ticks, as the event loop of a node does. A killed node is silent, and does not refuse connections.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any

from gimmal.cluster.membership import Event, Membership, MembershipParameters, Profile
from gimmal.cluster.table import Addresses
from gimmal.wire.peer_messages import PeerMessage

DELAY_MIN_S, DELAY_SPREAD_S = 0.0002, 0.0018


@dataclass(slots=True)
class Node:
    """One incarnation of a node."""

    name: str
    incarnation: int
    profile: Profile
    machine: Membership
    is_up: bool = True
    timer_at: float = inf
    stalled_until: float = -inf
    unread: list[PeerMessage] = field(default_factory=list)


class Network:
    """`size` nodes that know each other from the cluster table. Trials observe them by `on_event` and `on_send`."""

    def __init__(self, size: int, seed: int, loss: float) -> None:
        self.now = 0.0
        self.messages = 0
        self.on_event: Callable[[Node, Event], None] = lambda node, event: None
        self.on_send: Callable[[PeerMessage], None] | None = None
        self.rng = random.Random(f"network {seed}")
        self._seed, self._loss = seed, loss
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = count()
        self.nodes: dict[str, Node] = {}
        for number in range(size):
            address = f"10.0.{number // 250}.{number % 250}"
            networks = (("default", Addresses(f"{address}:7700", f"{address}:7701")),)
            self._add(f"node-{number:04}", 1, Profile(f"{address}:7702", "abc"[number % 3], 1, networks))
        self._introduce(self.nodes.values(), to=self.nodes.values())

    def at(self, when: float, action: Callable[..., None], *arguments: object) -> None:
        """Schedule a call."""
        heappush(self._heap, (when, next(self._order), action, arguments))

    def run(self, until: float) -> None:
        """Advance the time."""
        while self._heap and self._heap[0][0] <= until:
            self.now, _, action, arguments = heappop(self._heap)
            action(*arguments)
        self.now = until

    def restart(self, node: Node) -> None:
        """Start the next incarnation of a killed node, and announce it as the cluster table does."""
        restarted = self._add(node.name, node.incarnation + 1, node.profile)
        self._introduce(self.nodes.values(), to=[restarted])
        self._introduce([restarted], to=[each for each in self.nodes.values() if each.is_up and each is not restarted])

    def stall(self, node: Node, seconds: float) -> None:
        """Stop a node for some time."""
        node.stalled_until = self.now + seconds
        self.at(node.stalled_until, self._resume, node)

    def _add(self, name: str, incarnation: int, profile: Profile) -> Node:
        rng = random.Random(f"{name} {incarnation} {self._seed}")
        machine = Membership(name, incarnation, profile, MembershipParameters(), rng, self.now)
        self.nodes[name] = Node(name, incarnation, profile, machine)
        return self.nodes[name]

    def _introduce(self, nodes: Iterable[Node], to: Iterable[Node]) -> None:
        rows = [(node.name, node.incarnation, node.profile) for node in nodes]
        for node in to:
            node.machine.adopt(rows, self.now)
            self._process_output(node, ())

    def _deliver(self, node: Node, message: PeerMessage) -> None:
        if node.stalled_until > self.now:
            node.unread.append(message)
        elif node.is_up:
            self._process_output(node, node.machine.receive(message, self.now))

    def _tick(self, node: Node) -> None:
        if node.is_up and node.stalled_until <= self.now == node.timer_at:
            node.timer_at = inf
            self._process_output(node, node.machine.tick(self.now))

    def _resume(self, node: Node) -> None:
        events = [event for message in node.unread for event in node.machine.receive(message, self.now)]
        node.unread, node.timer_at = [], inf
        self._process_output(node, [*events, *node.machine.tick(self.now)])

    def _process_output(self, node: Node, events: Iterable[Event]) -> None:
        """Send the messages of a node, set its timer, and report its events."""
        for name, message in node.machine.drain():
            message.sender, message.source = node.name, node.incarnation
            self.messages += 1
            if self.on_send is not None:
                self.on_send(message)
            if self.rng.random() >= self._loss:
                arrives_at = self.now + DELAY_MIN_S + DELAY_SPREAD_S * self.rng.random()
                self.at(arrives_at, self._deliver, self.nodes[name], message)
        if (deadline := node.machine.next_deadline()) < node.timer_at:
            node.timer_at = deadline
            self.at(deadline, self._tick, node)
        for event in events:
            self.on_event(node, event)
