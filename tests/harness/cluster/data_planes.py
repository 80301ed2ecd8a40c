"""Data planes of a few nodes with replicas of the same partitions, and a simulated network.

planes = DataPlanes()                   n1, n2 and n3; n1 leads all partitions
planes.send("n1", set_(b"k"))           send a request of a client; `replies` has the results by number
planes.settle()                         deliver messages between nodes until none is in flight
planes.adopt("n2")                      apply the newest table on n2

execute(new_core(), get(b"k"))          a single node, which replies at once
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from gimmal.cluster.table import ALIVE, FENCED, PartitionRow, Table
from gimmal.hashing import key_slot, partition_of
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import LOG_BYTES
from gimmal.store import keys as kv
from gimmal.types import Command, Incarnation, Instant
from gimmal.version import FEATURE_LEVEL
from gimmal.wire import commands
from gimmal.wire.codec import pack_value
from gimmal.wire.messages import (
    FetchTable,
    Message,
    Refusal,
    Reply,
    Request,
)
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.plane_turns import end_turn, new_plane, peer_message
from tests.harness.cluster.tables import StaticNode, static_nodes, static_table

CLUSTER = bytes(range(16))
PARTITIONS = 4
TABLE = static_table(CLUSTER, [StaticNode("n1", "h:1", "h:2", "h:3")], PARTITIONS)
TWO_NODES = static_table(CLUSTER, [StaticNode(name, "h:1", "h:2", "h:3") for name in ("n1", "n2")], PARTITIONS)
START = Instant(5_000.0, 1_700_000_000_000)
ONE = pack_value(1)
NEW = b"\0" * 7 + b"\3"  # version 3: the first entries are the no-op of the epoch, and the level


class DataPlanes:
    """Data planes by name. `replies` has results or Refusals by the number of the operation.

    The nodes in `replicas`, by default all, begin with a replica of each partition.
    """

    def __init__(
        self,
        *names: str,
        memory: MemoryLimits | None = None,
        replicas: tuple[str, ...] = (),
        log_bytes: int = LOG_BYTES,
        level: int = FEATURE_LEVEL,
    ) -> None:
        names = names or ("n1", "n2", "n3")
        replicas = replicas or names
        self.now = START.seconds
        self.sent = 0
        self.replies: dict[int, Any] = {}
        self.in_flight: list[tuple[str, PeerMessage]] = []
        self.cuts: set[str] = set()
        table = static_table(CLUSTER, static_nodes(*names), PARTITIONS)
        self.incarnations = {row.name: Incarnation(row.name, row.incarnation) for row in table.nodes}
        row = PartitionRow(replicas[0], 1, 1, replicas, self.in_sync(*replicas))
        self.table = replace(table, partitions=(row,) * PARTITIONS, level=level)
        self.planes = {name: new_plane(name, memory, random.Random(1), self.instant(), log_bytes) for name in names}
        self.adopt()

    def __getitem__(self, name: str) -> DataPlane:
        return self.planes[name]

    def replica(self, name: str, key: bytes) -> Replica:
        return self.planes[name].serving.replica_manager.replicas[home((kv.GET, key))]

    def instant(self) -> Instant:
        return Instant(self.now, START.unix_ms + int((self.now - START.seconds) * 1000))

    # -- the table

    def change(self, **fields: Any) -> Table:
        """Create the next table with other fields in all rows. A change of leader increments the epoch."""
        version = self.table.version + 1
        rows = [
            row._replace(
                **fields,
                epoch=row.epoch + ("leader" in fields),
                version=row.version + 1,
                changed_at=version,
            )
            for row in self.table.partitions
        ]
        self.table = replace(self.table, version=version, partitions=tuple(rows))
        return self.table

    def in_sync(self, *names: str) -> tuple[Incarnation, ...]:
        return tuple(self.incarnations[name] for name in names)

    def fence(self, name: str, status: str = FENCED) -> None:
        version = self.table.version + 1
        nodes = [
            row._replace(status=status, changed_at=version) if row.name == name else row for row in self.table.nodes
        ]
        self.table = replace(self.table, version=version, nodes=tuple(nodes))

    def unfence(self, name: str) -> None:
        self.fence(name, ALIVE)

    def adopt(self, *names: str) -> None:
        """Apply the newest table on some nodes, by default on all."""
        for name in names or tuple(self.planes):
            self.planes[name].adopt(self.table, self.incarnations[name].number, self.instant())
            self.end_turn(name)

    # -- clients

    def send(
        self,
        name: str,
        *wanted: Command,
        epoch: int = 0,
        milliseconds_left: int = 5_000,
        partition: int = 0,
        restore: int = 0,
    ) -> list[int]:
        """Send operations in one request; return their numbers. `partition` is that of commands without a key."""
        numbers = range(self.sent + 1, self.sent + len(wanted) + 1)
        self.sent += len(wanted)
        operations = tuple(
            (number, home(command) or partition, epoch, 0, 0, command)
            for number, command in zip(numbers, wanted, strict=True)
        )
        self.planes[name].receive(
            b"peer", Request(CLUSTER, restore, 0, 1, 0, milliseconds_left, operations), self.instant()
        )
        self.end_turn(name)
        return list(numbers)

    def call(self, name: str, *wanted: Command, epoch: int = 0) -> list[Any]:
        """Send operations, deliver all messages, and return the results; "nothing" for those without a reply."""
        numbers = self.send(name, *wanted, epoch=epoch)
        self.settle()
        return [self.replies.get(number, "nothing") for number in numbers]

    # -- turns

    def end_turn(self, name: str) -> None:
        """End the turn of a node. Its replies arrive at once, and its messages for other nodes are then in flight."""
        outgoing = end_turn(self.planes[name], self.instant())
        for _, reply in outgoing.for_clients:
            self.replies |= results_of(reply)
        for member, frame in outgoing.for_nodes:
            if not {name, member.name} & self.cuts:
                self.in_flight.append((member.name, peer_message(frame)))

    def flush(self) -> None:
        """End the turn of each node."""
        for name in self.planes:
            self.end_turn(name)

    def deliver(self) -> None:
        """Deliver the messages that are in flight. The answers to them are in flight afterwards."""
        packets, self.in_flight = self.in_flight, []
        for name, message in packets:
            self.planes[name].receive_from_node(message, self.instant())
        self.flush()

    def settle(self) -> None:
        """Deliver messages until none is in flight."""
        self.flush()
        while self.in_flight:
            self.deliver()

    def run(self, seconds: float) -> None:
        """Advance the time in steps of 50 ms; messages arrive at once."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(self.now + 0.05, end)
            self.settle()


def home(command: Command) -> int:
    keys: Sequence[bytes] = commands.keys_of(command)
    return partition_of(key_slot(keys[0]), PARTITIONS) if keys else 0


def results_of(reply: Message) -> dict[int, Any]:
    """Return the result or the Refusal of each operation, by its number."""
    assert isinstance(reply, Reply)
    results: dict[int, Any] = dict(zip(reply.numbers, reply.results, strict=True))
    return results | {number: Refusal(refusal) for number, refusal, _ in reply.refusals}


# -- a single data plane


def later(seconds: float) -> Instant:
    return Instant(START.seconds + seconds, START.unix_ms + int(seconds * 1000))


def new_core(memory_limits: MemoryLimits | None = None, table: Table = TABLE, name: str = "n1") -> DataPlane:
    core = new_plane(name, memory_limits, random.Random(1), START)
    row = table.node(name)
    core.adopt(table, row.incarnation if row else 0, START)
    return core


def request(*wanted: Command, first: int = 1, **fields: Any) -> Request:
    """Return a request of a client. `fields` replaces header fields."""
    message = Request(CLUSTER, 0, 0, 1, 0, 5_000, tuple((first + i, home(c), 0, 0, 0, c) for i, c in enumerate(wanted)))
    for name, value in fields.items():
        setattr(message, name, value)
    return message


def execute(core: DataPlane, *wanted: Command, now: Instant = START, peer: bytes = b"peer", **fields: Any) -> list[Any]:
    """Send commands in one request; return the result or the Refusal of each."""
    core.receive(peer, request(*wanted, **fields), now)
    replies: dict[int, Any] = {}
    for to, reply in core.drain():  # large results have several replies
        assert to == peer
        replies |= results_of(reply)
    assert sorted(replies) == list(range(1, len(wanted) + 1))
    return [replies[number] for number in range(1, len(wanted) + 1)]


def reply_to(core: DataPlane, message: Message, now: Instant = START, peer: bytes = b"peer") -> Message:
    """Send one message and return the reply."""
    core.receive(peer, message, now)
    ((to, back),) = core.drain()
    assert to == peer
    assert (back.cluster, back.source, back.destination, back.table_version) == (CLUSTER, core.incarnation, 0, 1)
    return back


def status_of(core: DataPlane, now: Instant = START) -> dict[str, Any]:
    """Return the status at a time, after due work is done."""
    core.receive(b"monitor", FetchTable(CLUSTER, 0, 0, 1), now)
    core.drain()
    return core.status()


def set_(key: bytes, value: bytes = ONE, ttl_ms: int = 0) -> Command:
    return kv.set_command(key, value, ttl_ms=ttl_ms)


def get(key: bytes) -> Command:
    return (kv.GET, key)


def incr(key: bytes) -> Command:
    return kv.incr_command(key, 1)


def operation_with(command: Command, partition: int | None = None, epoch: int = 0) -> dict[str, Any]:
    where = home(command) if partition is None else partition
    return {"operations": ((1, where, epoch, 0, 0, command),)}
