"""A node of the lease simulator: a whole node core with its sockets and clocks.

The core and the order of a turn are the product's: `gimmal.node.clocks.drained` drains a socket and then reads the
clock. This module simulates the kernel: messages stay in the socket's buffer while the process is paused.
"""

import time
from collections.abc import Callable
from random import Random
from typing import Any, Final, NamedTuple

from gimmal.cluster.meta import commands
from gimmal.cluster.meta.state import REFUSE
from gimmal.cluster.raft import EMPTY, Configuration, Identity, Save, Stored, rewritten
from gimmal.node import clocks
from gimmal.node.core import NodeCore
from gimmal.security.access import CLUSTER_CLIENT
from gimmal.types import Instant
from gimmal.wire.direct_reads import NOT_NOW
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.memory_io import MemoryIo
from tests.harness.cluster.meta_states import CLUSTER, genesis_without_moves, registration
from tests.harness.cluster.single_node import config_of
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.leases.plan import NAMES

_COUNTS_SLEEP = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # on macOS, the monotonic clock does
_START_MS: Final = 1_700_000_000_000
_MEMBERS: Final = tuple(registration(name) for name in NAMES)
_VOTERS: Final = tuple(member.voter for member in _MEMBERS[:3])
_HOLDERS: Final = ((0, 1, 2), (1, 2, 0), (3, 0, 2), (3, 2, 1))
PARTITIONS: Final = len(_HOLDERS)

_BOOTSTRAP: Final = (commands.BOOTSTRAP, CLUSTER, 3, REFUSE, tuple(map(tuple, _MEMBERS)), _HOLDERS)


class SentDirectly(NamedTuple):
    """A frame for the read port. The checks know it by its number."""

    number: int
    body: bytes


class Socket:
    """A socket with unread messages. `on_read` is called before each read, and may let time pass."""

    def __init__(self, *, is_of_clients: bool) -> None:
        self.is_of_clients = is_of_clients
        self.waiting: list[Any] = []
        self.on_read: Callable[[], None] = lambda: None

    def receive(self) -> tuple[list[Any], bool]:
        """Return all messages, like the product's sockets."""
        self.on_read()
        received, self.waiting = self.waiting, []
        return received, False


class _IoWithoutGossip(MemoryIo):
    """Removes the membership of a core after its tick. Gossip decides nothing here, but would be most messages."""

    def __init__(self, core: NodeCore) -> None:
        super().__init__()
        self._control = core.control

    def save(self, save: Save, now: Instant) -> Instant:
        self._control.membership = None
        return now

    def reply(self, replies: list[tuple[bytes, Message]], now: Instant) -> None:
        self._control.membership = None
        super().reply(replies, now)


class Host:
    """A node with its sockets. `suspended_s` is the time for which its machine was suspended, by its own clock."""

    def __init__(self, name: str, clock: HostClock, seed: int) -> None:
        self.name = name
        self.clock = clock
        self.time = 0.0
        self.suspended_s = 0.0
        self.hangs = False
        self.from_nodes, self.from_clients = Socket(is_of_clients=False), Socket(is_of_clients=True)
        origin = genesis_without_moves(Configuration(_VOTERS, ()), _BOOTSTRAP)
        number = NAMES.index(name)
        stored = Stored(1, None, origin, ()) if number < len(_VOTERS) else Stored(0, None, EMPTY, ())
        journal = rewritten(Identity(CLUSTER, _MEMBERS[number].voter), stored).data
        config = config_of(name, partitions=PARTITIONS, replicas=3, join=("a:7701", "b:7701"))
        self.core = NodeCore(config, journal, Random(f"{name} {seed}"), self.read(), uuid=_MEMBERS[number].uuid)
        self.sent: list[tuple[str, PeerMessage]] = []
        self.answers: list[tuple[bytes, Message]] = []
        self.answered_directly: list[int] = []

    @property
    def address(self) -> str:
        return f"{self.name}:7701"

    def read(self) -> Instant:
        """Read the clocks that the product uses. One of them stops while the machine is suspended."""
        seconds = self.clock.seconds(self.time)
        if clocks.CLOCK != _COUNTS_SLEEP:
            seconds -= self.suspended_s
        return Instant(seconds, _START_MS + int(self.time * 1000))

    def on_nodes(self) -> None:
        """Run a turn for messages of other nodes."""
        received, _, now = clocks.drained(self.from_nodes.receive, self.read)
        for message in received:
            self.core.receive_from_node(message, now)
        self._finish_turn(now)

    def on_clients(self) -> None:
        """Run a turn for messages of clients."""
        received, _, now = clocks.drained(self.from_clients.receive, self.read)
        for peer, message in received:
            if isinstance(message, SentDirectly):
                if self.core.answer_directly(message.body, CLUSTER_CLIENT, now) != NOT_NOW:
                    self.answered_directly.append(message.number)
            else:
                self.core.receive(peer, message, now)
        self._finish_turn(now)

    def on_timer(self) -> None:
        """Run a turn without messages."""
        self._finish_turn(self.read())

    def on_refused(self, address: str) -> None:
        """Run a turn after an address has refused a connection."""
        now = self.read()
        self.core.on_refused(address, now)
        self._finish_turn(now)

    def _finish_turn(self, now: Instant) -> None:
        io = _IoWithoutGossip(self.core)
        self.core.end_turn(io, now)
        self.answers += io.replies
        self.sent += io.messages

    def wakes_at(self) -> float:
        """Return the virtual time of the node's next timer, if it is not paused."""
        seconds = self.core.next_deadline()
        if clocks.CLOCK != _COUNTS_SLEEP:
            seconds += self.suspended_s
        return max(self.time, self.clock.time_of(seconds)) + 1e-6 if seconds < float("inf") else float("inf")
