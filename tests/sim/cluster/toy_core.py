"""A minimal cluster with a fixed leader, to test the simulator without the product.

The first seed is the leader. It runs the product's state machine and journals all commands. The other nodes register
with it, send heartbeats and receive the table. While the leader is down, nothing is decided.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, ClassVar, Final

from gimmal.cluster.meta import commands
from gimmal.cluster.meta.commands import Registration
from gimmal.cluster.meta.state import REFUSE, MetaState
from gimmal.cluster.raft import Save
from gimmal.cluster.table import ALIVE, Addresses, Table
from gimmal.node.core import NodeCore, NodeIo
from gimmal.types import Entry as DataEntry
from gimmal.types import Instant
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.messages import Message
from gimmal.wire.peer_messages import Heartbeat, MetaReply, MetaRequest, PeerMessage, Rows
from tests.sim.cluster.subject import UNREGISTERED, Entry, Identity, RaftState, ReplicaState

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

_HEARTBEAT_EVERY_S: Final = 0.5
_FENCE_AFTER_S: Final = 2.0
_LENGTH_BYTES: Final = 4


class ToyTurn:
    """Runs the product's turn on a core that stores no replicas. Compiled code refuses such a core."""

    end_turn: ClassVar[Any] = NodeCore.end_turn

    @property
    def data(self) -> Any:
        """A toy core is its own data plane."""
        return self

    def unsaved(self) -> Save | None:
        raise NotImplementedError

    def on_saved(self, now: Instant) -> None:
        raise NotImplementedError

    def _save(self, io: NodeIo, now: Instant) -> Instant:
        while (save := self.unsaved()) is not None:
            now = io.save(save, now)
            self.on_saved(now)
        return now

    def _write(self, io: NodeIo, now: Instant, *, is_sent: bool) -> bool:
        return False


class ToyCore(ToyTurn):
    """A node of that cluster. `ToyInspector` reads its attributes."""

    def __init__(self, host: "Host", journal: bytes, rng: Random, now: Instant) -> None:
        settings = host.settings
        self.leader = settings.seeds[0] if settings.seeds and not journal else settings.address
        self.is_leader = self.leader == settings.address
        self.identity = UNREGISTERED
        self.table: Table | None = None
        self.log: list[tuple[Any, ...]] = []
        addresses = (("default", Addresses(settings.address + "0", settings.address + "1")),)
        voter = f"{settings.name}/{host.uuid.hex() if not settings.is_durable else 'disk'}"
        self.me = Registration(settings.name, host.uuid, voter, settings.zone, 1, settings.address, addresses)
        self._state = MetaState()
        self._last_heartbeats: dict[str, float] = {}
        self._unsaved = b""
        self._rng = rng
        self._outbox: list[tuple[str, PeerMessage]] = []
        self._heartbeat_at = now.seconds + rng.uniform(0.0, _HEARTBEAT_EVERY_S)
        self._complaints: list[tuple[str, str]] = []
        if self.is_leader:
            for command in _read(journal)[0]:
                self._apply(command)

    # -- the state of the leader ------------------------------------------------------------------------------

    def _decide(self, command: tuple[Any, ...]) -> commands.Result:
        record = pack_tree(command)
        self._unsaved += len(record).to_bytes(_LENGTH_BYTES, "big") + record
        return self._apply(command)

    def _apply(self, command: tuple[Any, ...]) -> commands.Result:
        self.log.append(command)
        result = commands.apply(self._state, len(self.log), command)
        table = self._state.table
        voters = tuple(row.voter for row in table.nodes if row.status == ALIVE) if table is not None else ()
        self._state.on_configuration(len(self.log), voters[: 3 if len(voters) > 2 else 1])
        self._adopt(self._state.table)
        return result

    def _row(self, name: str) -> Any:
        return self.table.node(name) if self.table is not None else None

    def _adopt(self, table: Table | None) -> None:
        if table is not None and (self.table is None or table.version > self.table.version):
            self.table = table
            row = table.node(self.me.name)
            if row is not None and row.uuid == self.me.uuid:
                self.identity = Identity(table.cluster, row.incarnation)

    # -- `NodeCore` -------------------------------------------------------------------------------------------

    def receive(self, peer: bytes, message: Message, now: Instant) -> None:
        """Ignore messages of clients."""

    def on_subscription(self, event: bytes) -> None:
        """Ignore subscriptions."""

    def receive_from_node(self, message: PeerMessage, now: Instant) -> None:
        if message.cluster and self.identity.cluster and message.cluster != self.identity.cluster:
            self._complaints.append(("warning", f"{message.sender} belongs to another cluster"))
        elif isinstance(message, MetaRequest) and self.is_leader and self.identity.incarnation:
            result = self._decide(message.command)
            if message.command[0] == commands.REGISTER:
                member = commands.read_registration(message.command[1])
                reply = MetaReply(*self._header(), message.number, int(result.outcome), result.value, result.text, "")
                self._outbox.append((member.peer, reply))
                if result.outcome == commands.Outcome.DONE and self.table is not None:
                    self._last_heartbeats[member.name] = now.seconds
                    self._outbox.append((member.peer, Rows(*self._header(), self.table.to_wire())))
        elif isinstance(message, Heartbeat) and self.is_leader:
            row = self._row(message.sender)
            if row is not None and row.incarnation == message.source:
                self._last_heartbeats[message.sender] = now.seconds
                if row.status != ALIVE:
                    self._decide((commands.UNFENCE, row.name, row.incarnation))
                assert self.table is not None
                tree = self.table.to_wire() if message.table_version < self.table.version else None
                self._outbox.append((row.peer, Rows(*self._header(), tree)))
        elif isinstance(message, Rows) and message.table is not None and not self.is_leader:
            self._adopt(Table.from_wire(message.table))

    def on_unreachable(self, address: str, now: Instant) -> None:
        self._complaints.append(("info", f"lost the connection to {address}"))

    def on_refused(self, address: str, now: Instant) -> None:
        self._complaints.append(("info", f"{address} refuses connections"))

    def tick(self, now: Instant) -> bool:
        if now.seconds >= self._heartbeat_at:
            self._send_heartbeat(now)
        return True

    def _send_heartbeat(self, now: Instant) -> None:
        self._heartbeat_at = now.seconds + _HEARTBEAT_EVERY_S
        if self.is_leader:
            self._register_self()
            self._fence_silent_nodes(now)
        elif self.identity.incarnation:
            self._outbox.append((self.leader, Heartbeat(*self._header(), 1)))
            row = self._row(self.me.name)
            if row is not None and row.uuid != self.me.uuid:
                self.identity = Identity(self.identity.cluster, 0)
        if not self.is_leader:
            number = int.from_bytes(self.me.uuid[:4], "big")
            self._outbox.append(
                (self.leader, MetaRequest(*self._header(), number, (commands.REGISTER, tuple(self.me))))
            )

    def _register_self(self) -> None:
        row = self._row(self.me.name)
        if row is None:
            cluster = self._rng.getrandbits(128).to_bytes(16, "big")
            self._decide((commands.BOOTSTRAP, cluster, 1, REFUSE, (tuple(self.me),), ((0,), (0,))))
        elif row.uuid != self.me.uuid:
            self._decide((commands.FENCE, row.name, row.incarnation))
            self._decide((commands.REGISTER, tuple(self.me)))

    def _fence_silent_nodes(self, now: Instant) -> None:
        for row in self.table.nodes if self.table is not None else ():
            last_heartbeat = self._last_heartbeats.setdefault(row.name, now.seconds)
            if row.status == ALIVE and row.name != self.me.name and now.seconds - last_heartbeat > _FENCE_AFTER_S:
                self._decide((commands.FENCE, row.name, row.incarnation))

    def next_deadline(self) -> float:
        return self._heartbeat_at

    def unsaved(self) -> Save | None:
        return Save(self._unsaved, replaces=False) if self._unsaved else None

    def on_saved(self, now: Instant) -> None:
        self._unsaved = b""

    def drain(self) -> list[tuple[bytes, Message]]:
        return []

    def drain_for_subscribers(self) -> list[tuple[bytes, Message]]:
        return []

    def drain_for_nodes(self) -> list[tuple[str, PeerMessage]]:
        outbox, self._outbox = self._outbox, []
        return outbox

    def log_lines(self) -> Sequence[tuple[str, str]]:
        complaints, self._complaints = self._complaints, []
        return complaints

    def _header(self) -> tuple[bytes, int, int, int, str]:
        version = self.table.version if self.table is not None else 0
        return self.identity.cluster, self.identity.incarnation, 0, version, self.me.name


class ToyInspector:
    """Presents a toy node as a voter of a meta group, whose leader always leads term 1."""

    def __init__(self, core: ToyCore) -> None:
        self._core = core

    @property
    def voter(self) -> str:
        return self._core.me.voter

    def identity(self) -> Identity:
        return self._core.identity

    def table(self) -> Table | None:
        return self._core.table

    def raft(self) -> RaftState | None:
        end = len(self._core.log)
        return RaftState(1, True, end, end, 1) if self._core.identity.cluster and self._core.is_leader else None

    def base(self) -> tuple[int, int]:
        return 0, 0

    def entries(self, first: int, last: int) -> Sequence[Entry]:
        return [(1, 1, command) for command in self._core.log[first - 1 : last]]

    def voters(self) -> tuple[str, ...]:
        return (self._core.me.voter,)

    def learners(self) -> tuple[str, ...]:
        return ()

    def has_lease(self, seconds: float) -> bool:
        return False

    def serves(self, partition: int) -> bool:
        return False

    def changed_replicas(self, known: Mapping[int, ReplicaState]) -> Sequence[ReplicaState]:
        return ()

    def has_replica(self, partition: int) -> bool:
        return False

    def replica_base(self, partition: int) -> tuple[int, int]:
        raise AssertionError("a toy node has no replicas")

    def replica_epoch_at(self, partition: int, seq: int) -> int | None:
        raise AssertionError("a toy node has no replicas")

    def replica_entries(self, partition: int, first: int, last: int) -> Sequence[DataEntry]:
        raise AssertionError("a toy node has no replicas")

    def replica_digest(self, partition: int) -> bytes:
        raise AssertionError("a toy node has no replicas")

    def counters(self) -> dict[str, int]:
        return {"toys": 1}


def start_toy(host: "Host", journal: bytes, rng: Random, now: Instant) -> tuple[Any, ToyInspector]:
    """Start a toy node on a machine."""
    if host.disk is not None:
        host.disk.replace(journal[: _read(journal)[1]])
    core = ToyCore(host, journal, rng, now)
    return core, ToyInspector(core)


def _read(journal: bytes) -> tuple[list[tuple[Any, ...]], int]:
    """Return the commands in a journal, and the offset of its torn write."""
    found, position = [], 0
    while position + _LENGTH_BYTES <= len(journal):
        end = position + _LENGTH_BYTES + int.from_bytes(journal[position : position + _LENGTH_BYTES], "big")
        if end > len(journal):
            break  # a torn write
        found.append(unpack_tree(journal[position + _LENGTH_BYTES : end]))
        position = end
    return found, position
