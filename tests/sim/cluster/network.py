"""Simulated network: one link for each pair of machines and direction.

A link can delay, drop, duplicate and reorder messages. A clogged link holds them back and then delivers them together.
A cut link drops new messages; those already in flight arrive. Cuts are counted, so that partitions can overlap.

A link may have a bandwidth. A message then takes the time of its bytes, after those that were sent before it.

Between nodes, a link has two connections, as in `gimmal.node.net.peers`. Each keeps its order, and either may overtake
the other. Each gets the whole bandwidth, because only one carries more than a few bytes.

Messages are passed as objects, because their fields are immutable and only the sender writes the header. Some schedules
pass each message through the codec. A message to a machine without a process is answered with `Refused` or
`Unreachable`, like a TCP connection; across a cut there is no answer.
"""

import copy
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from math import inf
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import FROM_NODES, PeerMessage
from gimmal.wire.replication_messages import BULK, SnapshotChunk

if TYPE_CHECKING:
    from tests.sim.cluster.client import ClientMachine
    from tests.sim.cluster.host import Host

_DELAYS_BITS: Final = 8
_SLOWNESS: Final = 30.0
Machine: TypeAlias = "Host | ClientMachine"
Post = Callable[[float, "Host", object, "Machine"], None]
"""(arrival, receiver, what arrives, sender): the world's heap."""


class Refused(NamedTuple):
    """No process listens at the address. `generation` is the sender's process that had sent the message."""

    address: str
    generation: int


class Unreachable(NamedTuple):
    """The connection to the address is lost. `generation` is the sender's process that had the connection."""

    address: str
    generation: int


@dataclass(frozen=True)
class NetworkConditions:
    """Conditions of all links for a whole schedule. Probabilities are per message, times in seconds.

    `refusal` is the probability that a machine without a process refuses connections. With 0, peers get no signal of
    its failure. `bytes_per_s` is the bandwidth of each link, also of those from and to clients.
    """

    delay_least_s: float = 0.0002
    delay_mean_s: float = 0.001
    loss: float = 0.0
    duplication: float = 0.0
    is_reordering: bool = False
    refusal: float = 1.0
    uses_codec: bool = False
    bytes_per_s: float = inf


@dataclass(slots=True)
class Lane:
    """One connection of a link. Until `stalled_until` it delivers nothing, as when TCP repeats a packet."""

    busy_until: float = 0.0
    last_arrival: float = 0.0
    stalled_until: float = 0.0


class Link:
    """One direction between two machines. Only a link with a bandwidth counts its `carried_bytes`."""

    __slots__ = (
        "bulk",
        "bytes_per_s",
        "carried_bytes",
        "clogged_until",
        "cuts",
        "duplication",
        "is_reordering",
        "loss",
        "main",
        "slow_until",
        "target",
    )

    def __init__(self, target: "Machine | None", conditions: NetworkConditions) -> None:
        self.target = target
        self.cuts = 0
        self.clogged_until = 0.0
        self.slow_until = 0.0
        self.main, self.bulk = Lane(), Lane()
        self.carried_bytes = 0
        self.set_conditions(conditions)

    def set_conditions(self, conditions: NetworkConditions) -> None:
        self.loss = conditions.loss
        self.duplication = conditions.duplication
        self.is_reordering = conditions.is_reordering
        self.bytes_per_s = conditions.bytes_per_s

    def lane_of(self, message: Message) -> Lane:
        return self.bulk if type(message) in BULK else self.main

    def transmit(self, message: Message, at: float) -> float:
        """Return when the last byte of a message has left the sender."""
        if self.bytes_per_s == inf:
            return at
        size_bytes = len(encode(message))
        self.carried_bytes += size_bytes
        lane = self.lane_of(message)
        lane.busy_until = max(lane.busy_until, at) + size_bytes / self.bytes_per_s
        return lane.busy_until


class Network:
    """All links. `post` schedules an arrival."""

    def __init__(self, conditions: NetworkConditions, rng: Random, post: Post, counts: Counter[str]) -> None:
        self.conditions = conditions
        self._rng = rng
        self._random, self._bits = rng.random, rng.getrandbits
        self._post = post
        self._counts = counts
        self._hosts: dict[str, Machine] = {}
        self._delays_s = self._draw_delays()
        self.sent = 0

    def _draw_delays(self) -> list[float]:
        least, rate = self.conditions.delay_least_s, 1 / self.conditions.delay_mean_s
        return [least + self._rng.expovariate(rate) for _ in range(1 << _DELAYS_BITS)]

    def delay_s(self) -> float:
        """Return the delay of a message on a healthy link, in seconds."""
        return self._delays_s[self._bits(_DELAYS_BITS)]

    def attach(self, host: "Machine") -> None:
        assert host.address not in self._hosts, f"{host.address} is taken"
        self._hosts[host.address] = host

    def readdress(self, addresses: Mapping[str, str]) -> None:
        """Move machines to other addresses, given by their present ones. The faults of their links move with them."""
        moved = {new: self._hosts.pop(old) for old, new in addresses.items()}
        self._hosts |= moved
        for source in self._hosts.values():
            links = {new: source.links.pop(old) for old, new in addresses.items() if old in source.links}
            for new in moved:
                source.links.pop(new, None)
            source.links |= links

    def link(self, source: "Machine", address: str) -> Link:
        link = source.links.get(address)
        if link is None:
            link = source.links[address] = Link(self._hosts.get(address), self.conditions)
        return link

    def send(self, source: "Host", address: str, message: PeerMessage, at: float) -> None:
        """Send a message. This is the hottest function of the simulator."""
        link = source.links.get(address) or self.link(source, address)
        target = link.target
        self.sent += 1
        if link.cuts or target is None:
            self._counts["messages_cut"] += 1
            return
        chance = self._random()
        if chance < link.loss:
            self._counts["messages_lost"] += 1
            return
        at, lane = link.transmit(message, at), link.lane_of(message)
        delay_s = self._delays_s[self._bits(_DELAYS_BITS)]
        arrival = at + delay_s
        if at < link.slow_until:  # messages keep their order, so a later arrival would block the link after its healing
            arrival = min(at + delay_s * _SLOWNESS, link.slow_until + delay_s)
        if arrival < link.clogged_until or arrival < lane.stalled_until:
            arrival = max(link.clogged_until, lane.stalled_until)
        elif link.is_reordering and chance > 0.9:
            arrival += self._random() * 0.1
            self._counts["messages_reordered"] += 1
        elif arrival < lane.last_arrival:
            arrival = lane.last_arrival
        else:
            lane.last_arrival = arrival
        if type(message) is SnapshotChunk:
            message = copy.copy(message)  # the sender may send it again, with another header
            self._counts["later_snapshot_chunks"] += message.index > 0
        if self.conditions.uses_codec:
            message = decode(encode(message), FROM_NODES)  # type: ignore[assignment]
        self._post(arrival, target, message, source)  # type: ignore[arg-type] # nodes send to nodes alone
        if link.duplication and self._random() < link.duplication:
            self._counts["messages_duplicated"] += 1
            self._post(arrival + self._random() * 0.5, target, copy.copy(message), source)  # type: ignore[arg-type]

    def refuse(self, source: "Host", target: "Host", at: float) -> None:
        """Report to a sender that a machine refuses connections, or that the connection is lost."""
        if self.link(target, source.address).cuts or self.link(source, target.address).cuts:
            return
        chance = self._random()
        if self.conditions.refusal:
            news = Refused if chance < self.conditions.refusal else Unreachable
            delay_s = self._delays_s[self._bits(_DELAYS_BITS)]
            self._post(at + delay_s, source, news(target.address, source.generation), target)

    # -- faults -----------------------------------------------------------------------------------------------

    def cut(self, sources: Iterable["Machine"], targets: Iterable["Machine"], change: int) -> None:
        """Cut (change 1) or heal (change -1) all links from some machines to others."""
        targets = list(targets)
        for source in sources:
            for target in targets:
                if source is not target:
                    link = self.link(source, target.address)
                    link.cuts += change
                    assert link.cuts >= 0, "healed a link that was not cut"

    def heal(self, conditions: NetworkConditions) -> None:
        """End all faults of all links. Clogged messages keep their arrival times."""
        self.conditions = conditions
        self._delays_s = self._draw_delays()
        for host in self._hosts.values():
            for link in host.links.values():
                link.cuts = 0
                link.clogged_until = link.main.stalled_until = link.bulk.stalled_until = 0.0
                link.slow_until = 0.0
                link.set_conditions(conditions)
