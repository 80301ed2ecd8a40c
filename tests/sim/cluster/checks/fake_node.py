"""A fake node whose whole state a test sets by hand, to test the checkers."""

from collections.abc import Mapping, Sequence

from gimmal.cluster.table import ALIVE, Addresses, NodeRow, PartitionRow, Table
from gimmal.types import Entry as DataEntry, Incarnation
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.host import Host, Settings
from tests.sim.cluster.subject import UNREGISTERED, Entry, Identity, RaftState, ReplicaState

CLUSTER = bytes(range(16))


class FakeNode:
    """An inspector without a process. `log` holds the entries after `compacted`, an (index, term)."""

    def __init__(self, name: str, group: str = "home") -> None:
        self.voter = f"{name}/1"
        self.term, self.is_leader, self.commit = 1, False, 0
        self.compacted = (0, 0)
        self.log: list[Entry] = []
        self.registered_identity = Identity(CLUSTER, 0)
        self.lease_until = 0.0
        self.not_served: int | None = None
        self.current_table: Table | None = None
        self.replicas: dict[int, ReplicaState] = {}
        self.logs: dict[int, list[DataEntry]] = {}
        self.replicas_base = (0, 0)  # of all replicas, with its epoch
        self.digests: dict[int, bytes] = {}
        self.configured: tuple[str, ...] = ("n1/1", "n2/1", "n3/1")
        settings = Settings(name, f"{name}.sim:7701", (), 3, is_durable=False)
        self.host = Host(settings, HostClock(0.0, 0, 1.0), group=group)
        self.host.inspector = self
        self.host.core = object()  # type: ignore[assignment]
        self.host.voter = self.voter
        self.host.uuid = name.encode().ljust(16)
        self.host.generation = 1

    def compact(self) -> None:
        """Drop the first entry of the log."""
        self.compacted = (self.compacted[0] + 1, self.log[0][0])
        self.log = self.log[1:]

    def identity(self) -> Identity:
        return self.registered_identity

    def table(self) -> Table | None:
        return self.current_table

    def raft(self) -> RaftState | None:
        last_term = self.log[-1][0] if self.log else self.compacted[1]
        return RaftState(self.term, self.is_leader, self.commit, self.compacted[0] + len(self.log), last_term)

    def base(self) -> tuple[int, int]:
        return self.compacted

    def entries(self, first: int, last: int) -> Sequence[Entry]:
        return self.log[first - self.compacted[0] - 1 : last - self.compacted[0]]

    def voters(self) -> tuple[str, ...]:
        return self.configured

    def electorates(self) -> tuple[tuple[str, ...], ...]:
        return (self.voters(),)

    def learners(self) -> tuple[str, ...]:
        return ()

    def has_lease(self, seconds: float) -> bool:
        return seconds < self.lease_until

    def time_ms(self, seconds: float) -> int:
        return 0

    def serves(self, partition: int) -> bool:
        return self.not_served is not partition

    def changed_replicas(self, known: Mapping[int, ReplicaState]) -> Sequence[ReplicaState]:
        return [state for partition, state in self.replicas.items() if known.get(partition) != state]

    def has_replica(self, partition: int) -> bool:
        return partition in self.replicas

    def replica_base(self, partition: int) -> tuple[int, int]:
        return self.replicas_base

    def replica_epoch_at(self, partition: int, seq: int) -> int | None:
        entries = self.logs[partition]
        return entries[seq - 1][0] if 0 < seq <= len(entries) else None if seq else 0

    def replica_entries(self, partition: int, first: int, last: int) -> Sequence[DataEntry]:
        return self.logs[partition][first - 1 : last]

    def replica_digest(self, partition: int) -> bytes:
        return self.digests.get(partition, b"")

    def reports_loss(self) -> bool:
        return False

    def counters(self) -> dict[str, int]:
        return {}


def unregistered_node(name: str) -> FakeNode:
    """Return a node that belongs to no cluster."""
    node = FakeNode(name)
    node.registered_identity = UNREGISTERED
    return node


def node_row(name: str, incarnation: int = 1, uuid: bytes = b"", status: str = ALIVE) -> NodeRow:
    networks = (("default", Addresses(f"{name}:1", f"{name}:2")),)
    uuid = uuid or name.encode().ljust(16)
    return NodeRow(name, incarnation, uuid, f"{name}/1", "", 1, status, f"{name}.sim:7701", networks, incarnation)


def partition_row(leader: str, epoch: int = 1, version: int = 1) -> PartitionRow:
    return PartitionRow(leader, epoch, version, ("n1", "n2"), (Incarnation(leader, 1),))


def table(version: int, nodes: Sequence[NodeRow] = (), partitions: Sequence[PartitionRow] = ()) -> Table:
    nodes = nodes or [node_row("n1"), node_row("n2"), node_row("n3")]
    partitions = partitions or [partition_row("n1")]
    return Table(CLUSTER, version, ("n1/1",), tuple(nodes), tuple(partitions), replication_factor=2)
