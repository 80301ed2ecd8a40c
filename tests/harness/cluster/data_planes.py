"""Data planes of a few nodes with replicas of the same partitions, and a simulated network.

planes = DataPlanes()                   n1, n2 and n3; n1 leads all partitions
planes.send("n1", set_(b"k"))           send a request of a client; `replies` has the results by number
planes.settle()                         deliver messages between nodes until none is in flight
planes.adopt("n2")                      apply the newest table on n2
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

from gimmal.cluster.table import ALIVE, FENCED, PartitionRow, Table
from gimmal.hashing import key_slot, partition_of
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.replication.replica import Replica
from gimmal.store import keys as kv
from gimmal.types import Command, Incarnation, Instant
from gimmal.wire import commands
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Refusal, Reply, Request
from gimmal.wire.peer_messages import FROM_NODES, PeerMessage
from tests.harness.cluster.tables import static_nodes, static_table

CLUSTER = bytes(range(16))
PARTITIONS = 4
START_MS = 1_700_000_000_000


class DataPlanes:
    """Data planes by name. `replies` has results or Refusals by the number of the operation."""

    def __init__(self, *names: str, memory: MemoryLimits | None = None) -> None:
        names = names or ("n1", "n2", "n3")
        self.now = 5_000.0
        self.sent = 0
        self.replies: dict[int, Any] = {}
        self.in_flight: list[tuple[str, PeerMessage]] = []
        self.cuts: set[str] = set()
        table = static_table(CLUSTER, static_nodes(*names), PARTITIONS)
        self.incarnations = {row.name: Incarnation(row.name, row.incarnation) for row in table.nodes}
        row = PartitionRow(names[0], 1, 1, names, tuple(self.incarnations.values()))
        self.table = replace(table, partitions=(row,) * PARTITIONS)
        self.planes = {
            name: DataPlane(name, memory or MemoryLimits(), random.Random(1), self.instant()) for name in names
        }
        for plane in self.planes.values():
            plane.on_lease(inf)  # tests of leases set another one
        self.adopt()

    def __getitem__(self, name: str) -> DataPlane:
        return self.planes[name]

    def replica(self, name: str, key: bytes) -> Replica:
        return self.planes[name].serving.replica_manager.replicas[home((kv.GET, key))]

    def instant(self) -> Instant:
        return Instant(self.now, START_MS + int((self.now - 5_000.0) * 1000))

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
            self._collect(name)

    # -- clients

    def send(self, name: str, *wanted: Command, epoch: int = 0, milliseconds_left: int = 5_000) -> list[int]:
        """Send operations in one request; return their numbers."""
        numbers = range(self.sent + 1, self.sent + len(wanted) + 1)
        self.sent += len(wanted)
        operations = tuple(
            (number, home(command), epoch, 0, 0, command) for number, command in zip(numbers, wanted, strict=True)
        )
        self.planes[name].receive(b"peer", Request(CLUSTER, 0, 0, 1, 0, milliseconds_left, operations), self.instant())
        self._collect(name)
        return list(numbers)

    def call(self, name: str, *wanted: Command, epoch: int = 0) -> list[Any]:
        """Send operations, deliver all messages, and return the results; "nothing" for those without a reply."""
        numbers = self.send(name, *wanted, epoch=epoch)
        self.settle()
        return [self.replies.get(number, "nothing") for number in numbers]

    def _collect(self, name: str) -> None:
        for _, reply in self.planes[name].drain():
            assert isinstance(reply, Reply)
            self.replies |= dict(zip(reply.numbers, reply.results, strict=True))
            self.replies |= {number: Refusal(refusal) for number, refusal, _ in reply.refusals}

    # -- between nodes

    def flush(self) -> None:
        for name, plane in self.planes.items():
            for member, message in plane.drain_for_nodes(self.instant()):
                message.cluster, message.source, message.sender = CLUSTER, self.incarnations[name].number, name
                received = decode(encode(message), FROM_NODES)
                assert isinstance(received, PeerMessage)
                if not {name, member.name} & self.cuts:
                    self.in_flight.append((member.name, received))

    def settle(self) -> None:
        """Deliver messages until none is in flight."""
        while True:
            self.flush()
            packets, self.in_flight = self.in_flight, []
            if not packets:
                return
            for name, message in packets:
                self.planes[name].receive_from_node(message, self.instant())
                self._collect(name)

    def run(self, seconds: float) -> None:
        """Advance the time in steps of 50 ms; messages arrive at once."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(self.now + 0.05, end)
            for name, plane in self.planes.items():
                plane.tick(self.instant())
                self._collect(name)
            self.settle()


def home(command: Command) -> int:
    keys: Sequence[bytes] = commands.keys_of(command)
    return partition_of(key_slot(keys[0]), PARTITIONS) if keys else 0
