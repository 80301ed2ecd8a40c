"""Replicas of partitions on a few nodes, with a simulated network. The test acts as the meta group.

    group = ReplicaGroup("n1", "n2", "n3")   n1 leads all partitions, and all nodes have the table
    group.write("n1", "a")                   send a write of key a to n1; `results` has its result
    group.settle()                           deliver messages until none is in flight
    group.deliver("n1->n2")                  deliver the messages in flight, on one link or on all
    group.drop("n1->n2")                     drop them
    group.run(0.3)                           advance the time; messages arrive at once, except on links in `cuts`
    group.elect("n2")                        change the table; nodes receive it with `apply_table`

A group with `partitions=0` has no table: the test gives each node its partition states with `apply_state`.

Messages are encoded and decoded. As in a node, a message to an earlier incarnation is dropped.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from string import ascii_lowercase
from typing import Any, NamedTuple

from gimmal.cluster.meta import rows
from gimmal.cluster.table import PartitionRow
from gimmal.node.data.partition_states import partition_state
from gimmal.replication.alter_partition import AlterPartitionRequest
from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import LOG_BYTES, ReplicaManager
from gimmal.store import keys as kv
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Command, Incarnation, Instant
from gimmal.wire.codec import decode, encode, pack_value
from gimmal.wire.peer_messages import FROM_NODES, PeerMessage

EPOCH_MS = 1_700_000_000_000
ROUNDS_MAX = 1_000


class Packet(NamedTuple):
    """A message in flight."""

    source: str
    target: str
    message: PeerMessage


@dataclass
class Decision:
    """A request to the meta group, the version of the table after it, and the number of rows changed."""

    request: AlterPartitionRequest
    version: int
    made: int


def set_(key: str, value: object = 1) -> Command:
    return kv.set_command(key.encode(), pack_value(value))


def get(key: str) -> Command:
    return (kv.GET, key.encode())


def first_incarnation(name: str) -> Incarnation:
    """Return the incarnation with which a node starts in a group of the nodes a, b, c ..."""
    return Incarnation(name, ascii_lowercase.index(name) + 1)


def state_of(
    epoch: int, version: int, leader: str, in_sync: str, assigned: str = "abc", min_in_sync: int = 2
) -> PartitionState:
    """Return the state of a partition of the nodes a, b, c ..., for `ReplicaGroup.apply_state`."""
    leads = first_incarnation(leader) if leader else None
    is_under_replicated = len(in_sync) < len(assigned)
    return PartitionState(
        epoch,
        version,
        leads,
        tuple(map(first_incarnation, assigned)),
        tuple(map(first_incarnation, in_sync)),
        min_in_sync,
        is_under_replicated=is_under_replicated,
    )


class ReplicaGroup:
    """Nodes by name, each with its `ReplicaManager`, and the partition rows of the cluster table."""

    def __init__(self, *names: str, partitions: int = 1, log_bytes: int = LOG_BYTES) -> None:
        self.now = 0.0
        self.version = 1
        self.log_bytes = log_bytes
        self.incarnations = {name: Incarnation(name, number) for number, name in enumerate(names, 1)}
        self.fenced: set[str] = set()
        members = tuple(self.incarnations.values())
        self.rows = {number: PartitionRow(names[0], 1, 1, names, members) for number in range(partitions)}
        self.replica_manager = {name: self._new(name) for name in names}
        self.in_flight: list[Packet] = []
        self.cuts: set[str] = set()
        self.results: dict[Any, Any] = {}  # by ticket: the result
        self.undecided: list[Any] = []  # tickets
        self.decisions: list[Decision] = []
        self.apply_table()

    def _new(self, name: str) -> ReplicaManager:
        return ReplicaManager(self.incarnations[name], self.log_bytes)

    def __getitem__(self, name: str) -> ReplicaManager:
        return self.replica_manager[name]

    def replica(self, name: str, partition: int = 0) -> Replica:
        replicas = self.replica_manager[name].replicas
        assert partition in replicas, f"{name} has no replica of partition {partition}"
        return replicas[partition]

    def keys(self, name: str, partition: int = 0) -> list[str]:
        """Return the keys in the state of a replica."""
        return [key.decode() for key in self.replica(name, partition).engine.keys.records]

    def log(self, name: str, partition: int = 0) -> str:
        """Return the epochs of the log entries, with a bar after the last committed one."""
        log, commit = self.replica(name, partition).log, self.replica(name, partition).commit
        epochs = "".join(str(entry[0]) for entry in log.entries)
        return "." * log.base + epochs[: commit - log.base] + "|" + epochs[commit - log.base :]

    def instant(self) -> Instant:
        return Instant(self.now, EPOCH_MS + int(self.now * 1000))

    # -- the meta group

    def apply_table(self, *names: str) -> None:
        """Apply the current rows on some nodes, by default on all."""
        for name in names or tuple(self.replica_manager):
            replica_manager = self.replica_manager[name]
            for partition, state in list(self._states(name)):
                if state is None:
                    abandoned = replica_manager.unassign(partition, self.instant())
                else:
                    abandoned = replica_manager.apply_state(partition, state, self.instant())
                for _, tickets in abandoned:
                    self.undecided += tickets
            replica_manager.on_table(self.version, self.instant())
            self._collect(name)

    def apply_state(self, state: PartitionState, names: Iterable[str] = (), partition: int = 0) -> None:
        """Apply a partition state on some nodes, by default on all. Its version is used as the table version."""
        for name in names or self.replica_manager:
            self.replica_manager[name].apply_state(partition, state, self.instant())
            self.replica_manager[name].on_table(state.version, self.instant())

    def _states(self, name: str) -> Iterator[tuple[int, PartitionState | None]]:
        """Return the partition states for a node; None for a partition that is no longer assigned to it."""
        alive = {name: incarnation for name, incarnation in self.incarnations.items() if name not in self.fenced}
        for partition, row in self.rows.items():
            if name in row.assigned:
                yield partition, partition_state(row, alive)
            elif partition in self.replica_manager[name].replicas:
                yield partition, None

    def change(self, partition: int, row: PartitionRow) -> None:
        """Replace a row if it differs."""
        before = self.rows[partition]
        if row != before:
            self.rows[partition] = row._replace(version=before.version + 1, changed_at=self.version)

    def is_alive(self, member: Incarnation) -> bool:
        return self.incarnations[member.name] == member and member.name not in self.fenced

    def elect(self, name: str, partition: int = 0) -> None:
        """Make an in-sync replica the leader."""
        self.version += 1
        row = self.rows[partition]
        assert self.incarnations[name] in row.in_sync
        self.change(partition, row._replace(leader=name, epoch=row.epoch + 1))

    def alter(self, *names: str, partition: int = 0) -> None:
        """Change the ISR, as if the leader had requested it."""
        self.version += 1
        self.change(partition, rows.with_in_sync(self.rows[partition], [self.incarnations[name] for name in names]))

    def fence(self, name: str, *, is_restarted: bool = False) -> None:
        """Fence a node: remove it from each ISR and replace it as leader."""
        self.version += 1
        self.fenced.add(name)
        for partition, row in self.rows.items():
            left = rows.without_failed(row, {self.incarnations[name]})
            left = rows.with_restarted(left, self.incarnations[name], None) if is_restarted else left
            self.change(partition, self._with_leader(left) if left.leader == name else left)

    def unfence(self, name: str) -> None:
        """Unfence a node. It may become leader of partitions without one."""
        self.version += 1
        self.fenced.discard(name)
        for partition, row in self.rows.items():
            if row.leader is None:
                self.change(partition, self._with_leader(row))

    def _with_leader(self, row: PartitionRow) -> PartitionRow:
        return rows.with_leader(
            row, set(self.incarnations) - self.fenced, lambda names: names[0], awaits_displaced=False
        )

    def restart(self, name: str) -> None:
        """Restart a node with a new incarnation and no replicas."""
        self.fence(name, is_restarted=True)
        self.incarnations[name] = Incarnation(name, self.incarnations[name].number + len(self.incarnations))
        self.replica_manager[name] = self._new(name)
        self.unfence(name)

    def wipe(self, name: str) -> None:
        """Delete all replicas of a node. It keeps its incarnation, and gets the default limit for its logs."""
        self.replica_manager[name] = ReplicaManager(self.incarnations[name], LOG_BYTES)

    def decide(self, name: str, *, grants: bool = True) -> Decision | None:
        """Apply the pending request of a node, if any. `reply` sends the result."""
        request = self.replica_manager[name].alter_queue.take()
        if request is None:
            return None
        made = 0
        self.version += 1
        for partition, epoch, version, members in request.changes:
            row = self.rows[partition]
            in_sync = [Incarnation(*member) for member in members]
            is_current = (row.leader, row.epoch, row.version) == (name, epoch, version)
            if grants and is_current and all(member in row.in_sync or self.is_alive(member) for member in in_sync):
                self.change(partition, rows.with_in_sync(row, in_sync))
                made += 1
        self.decisions.append(Decision(request, self.version, made))
        return self.decisions[-1]

    def reply(self, name: str, decision: Decision) -> None:
        """Deliver the reply to a request of a node."""
        self.replica_manager[name].on_answer(decision.request.number, decision.version, self.instant())
        self._collect(name)

    # -- clients

    def propose(self, name: str, ticket: Any, command: Command, partition: int = 0) -> None:
        replica = self.replica(name, partition)
        if command == (OPEN_SESSION,):
            command = (OPEN_SESSION, replica.log.last + 1)  # unique, as the random ids of a node
        self.replica_manager[name].propose(replica, ticket, (0, 0, 0), command, self.instant().unix_ms)
        self._collect(name)

    def write(self, name: str, *keys: str, partition: int = 0) -> None:
        """Propose SET for each key; the key is its ticket."""
        for key in keys:
            self.propose(name, key, set_(key), partition)

    def fill(self, name: str, count: int = 1, partition: int = 0) -> None:
        """Append `count` small entries without tickets."""
        for number in range(count):
            self.propose(name, None, kv.incr_command(b"%d" % number, 1), partition)

    def _collect(self, name: str) -> None:
        found = self.replica_manager[name].take_committed()
        self.results |= {ticket: result for _, ticket, _, result in found if ticket is not None}

    # -- the network

    def flush(self) -> None:
        """Put the outgoing messages of all nodes in flight."""
        for name, replica_manager in self.replica_manager.items():
            while messages := replica_manager.drain(self.instant()):
                self._send(name, messages)

    def turn(self, name: str) -> list[Packet]:
        """Run one turn of a node, and return the messages that it has put in flight."""
        self.replica_manager[name].tick(self.instant())
        return self._send(name, self.replica_manager[name].drain(self.instant()))

    def _send(self, name: str, messages: Iterable[tuple[Incarnation, PeerMessage]]) -> list[Packet]:
        packets = []
        for member, message in messages:
            assert message.destination == member.number
            message.cluster, message.source, message.table_version = bytes(16), self.incarnations[name].number, 1
            message.sender = name
            received = decode(encode(message), FROM_NODES)
            assert isinstance(received, PeerMessage)
            if not {f"{name}->{member.name}", name, member.name} & self.cuts:
                packets.append(Packet(name, member.name, received))
        self.in_flight += packets
        return packets

    def take(self, link: str = "") -> list[Packet]:
        """Remove and return the messages in flight, on one link or on all."""
        self.flush()
        taken, self.in_flight = self.in_flight, []
        if link:
            self.in_flight = [packet for packet in taken if f"{packet.source}->{packet.target}" != link]
        return [packet for packet in taken if link in ("", f"{packet.source}->{packet.target}")]

    def deliver_packet(self, packet: Packet) -> None:
        """Deliver one message."""
        source, target, message = packet
        if message.destination == self.incarnations[target].number:
            self.replica_manager[target].receive(message, Incarnation(source, message.source), self.instant())
            self._collect(target)

    def deliver(self, link: str = "") -> list[PeerMessage]:
        """Deliver the messages in flight and return them."""
        packets = self.take(link)
        for packet in packets:
            self.deliver_packet(packet)
        return [packet.message for packet in packets]

    def drop(self, link: str = "") -> list[PeerMessage]:
        """Drop the messages in flight and return them."""
        return [packet.message for packet in self.take(link)]

    def deliver_until(self, kind: type[PeerMessage]) -> None:
        """Deliver all messages until one of a kind has arrived."""
        for _ in range(ROUNDS_MAX):
            if any(isinstance(message, kind) for message in self.deliver()):
                return
        raise AssertionError(f"no node sends a {kind.__name__}")

    def settle(self) -> None:
        """Deliver messages until none is in flight."""
        for _ in range(ROUNDS_MAX):
            if not self.deliver():
                return
        raise AssertionError(f"messages are still in flight after {ROUNDS_MAX} rounds")

    def settle_with_losses(self) -> None:
        """Advance the time for `ROUNDS_MAX` rounds, and drop every third message."""
        for number in range(ROUNDS_MAX):
            self.now += 0.01
            for replica_manager in self.replica_manager.values():
                replica_manager.tick(self.instant())
            for place, packet in enumerate(self.take()):
                if (number + place) % 3:
                    self.deliver_packet(packet)

    def run(self, seconds: float) -> None:
        """Advance the time; messages arrive at once."""
        end = self.now + seconds
        self.settle()
        while (at := min(replica_manager.next_deadline() for replica_manager in self.replica_manager.values())) <= end:
            self.now = max(self.now, at)
            for replica_manager in self.replica_manager.values():
                replica_manager.tick(self.instant())
            self.settle()
        self.now = end
