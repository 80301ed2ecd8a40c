"""Replica managers of a few nodes. The test decides which node receives a partition state or a message."""

from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.store import keys as kv
from gimmal.types import Incarnation, Instant
from gimmal.wire.peer_messages import PeerMessage

Packet = tuple[Incarnation, Incarnation, PeerMessage]


def life(name: str, number: int = 1) -> Incarnation:
    return Incarnation(name, number)


def members(names: str) -> tuple[Incarnation, ...]:
    return tuple(map(life, names))


def view(
    epoch: int, version: int, leader: str, in_sync: str, assigned: str = "abc", min_in_sync: int = 2
) -> PartitionState:
    """Return the state of a partition whose nodes are all in their first incarnation."""
    leads = life(leader) if leader else None
    is_under_replicated = len(in_sync) < len(assigned)
    return PartitionState(
        epoch,
        version,
        leads,
        members(assigned),
        members(in_sync),
        min_in_sync,
        is_under_replicated=is_under_replicated,
    )


class Copies:
    """One replica manager for each of `names`, and the messages in flight between them."""

    def __init__(self, names: str = "abc", log_bytes: int = 1 << 20) -> None:
        self.replica_manager = {name: ReplicaManager(life(name), log_bytes) for name in names}
        self.net: list[Packet] = []
        self.now_s = 0.0

    @property
    def now(self) -> Instant:
        return Instant(self.now_s, int(self.now_s * 1000))

    def replica(self, name: str, partition: int = 0) -> Replica:
        return self.replica_manager[name].replicas[partition]

    def apply_state(self, row: PartitionState, names: str = "", partition: int = 0) -> None:
        """Apply a partition state on some nodes, by default on all. Its version is used as the table version."""
        for name in names or self.replica_manager:
            self.replica_manager[name].apply_state(partition, row, self.now)
            self.replica_manager[name].on_table(row.version, self.now)

    def write(self, name: str, count: int = 1, partition: int = 0) -> None:
        """Append `count` entries on a leader."""
        for number in range(count):
            command = (kv.INCR, b"%d" % number, 1, 0, 0)
            replica_manager = self.replica_manager[name]
            replica_manager.propose(replica_manager.replicas[partition], None, (0, 0, 0), command, self.now.unix_ms)

    def turn(self, name: str) -> list[Packet]:
        """Run one turn of a node and return the messages that it sends."""
        replica_manager = self.replica_manager[name]
        replica_manager.tick(self.now)
        sent = [(life(name), target, message) for target, message in replica_manager.drain(self.now)]
        self.net += sent
        return sent

    def deliver(self, packet: Packet) -> None:
        source, target, message = packet
        self.replica_manager[target.name].receive(message, source, self.now)

    def settle(self, seconds: float = 0.0) -> None:
        """Deliver all messages while `seconds` pass."""
        until_s = self.now_s + seconds
        while True:
            for name in self.replica_manager:
                self.turn(name)
            if self.net:
                net, self.net = self.net, []
                for packet in net:
                    self.deliver(packet)
            elif self.now_s >= until_s:
                return
            else:
                self.now_s += 0.05
