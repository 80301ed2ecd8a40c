"""Interface between the simulator and the system under test.

The world drives a node through its `NodeCore`, like the real event loop. The checkers read its state through an
`Inspector`, created for each process.
Only `tests/sim/cluster/node_subject.py` knows the internals of a node.
"""

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias

from gimmal.cluster.table import Table
from gimmal.node.core import NodeCore
from gimmal.types import Entry as DataEntry, Instant

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

Entry: TypeAlias = tuple[int, int, Any]
"""An entry in the meta group's log: (term, kind, payload)."""


class Identity(NamedTuple):
    """The cluster to which a process belongs, and its incarnation (0: not registered)."""

    cluster: bytes
    incarnation: int


class RaftState(NamedTuple):
    """The state of a voter. `last_index` and `last_term` are those of its last log entry."""

    term: int
    is_leader: bool
    commit: int
    last_index: int
    last_term: int


class ReplicaState(NamedTuple):
    """The state of a replica.

    `incarnation` is that of its node. `replica` changes when the node deletes its replica and gets another one; `log`
    changes when a snapshot replaces it.
    """

    partition: int
    incarnation: int
    replica: int
    epoch: int
    version: int
    is_leading: bool
    commit: int
    last: int
    last_epoch: int
    log: int


UNREGISTERED = Identity(b"", 0)


class Inspector(Protocol):
    """Reads the state of one process for the checkers."""

    @property
    def voter(self) -> str:
        """The identity under which this process votes."""
        ...

    def identity(self) -> Identity: ...

    def table(self) -> Table | None:
        """Return the newest table of this process: the same object until the table changes."""
        ...

    def raft(self) -> RaftState | None:
        """Return None while this process does not participate in the meta group."""
        ...

    def base(self) -> tuple[int, int]:
        """Return (index, term) of the entry before the first one in the log."""
        ...

    def entries(self, first: int, last: int) -> Sequence[Entry]:
        """Return entries `first` to `last` of the log."""
        ...

    def voters(self) -> tuple[str, ...]:
        """Return the voters of the newest configuration in the log, committed or not."""
        ...

    def electorates(self) -> tuple[tuple[str, ...], ...]:
        """Return the sets of voters of that configuration: two if it is joint."""
        ...

    def learners(self) -> tuple[str, ...]:
        """Return the learners of that configuration."""
        ...

    def has_lease(self, seconds: float) -> bool:
        """Return whether the process has a valid lease when its clock reads `seconds`."""
        ...

    def time_ms(self, seconds: float) -> int:
        """Return the time of the cluster when the clock of the process reads `seconds`; 0 if it does not know it."""
        ...

    def serves(self, partition: int) -> bool:
        """Return whether the process leads a partition and has not stopped serving it for a leadership transfer."""
        ...

    def changed_replicas(self, known: Mapping[int, ReplicaState]) -> Sequence[ReplicaState]:
        """Return the replicas of this process whose state differs from `known`, by partition."""
        ...

    def has_replica(self, partition: int) -> bool:
        """Return whether this process has a replica of a partition."""
        ...

    def replica_base(self, partition: int) -> tuple[int, int]:
        """Return (sequence number, epoch) of the entry before the first one in a replica's log."""
        ...

    def replica_epoch_at(self, partition: int, seq: int) -> int | None:
        """Return the epoch of an entry or of the base of a replica's log; None if the entry is missing."""
        ...

    def replica_entries(self, partition: int, first: int, last: int) -> Sequence[DataEntry]:
        """Return entries `first` to `last` of a replica's log."""
        ...

    def replica_digest(self, partition: int) -> bytes:
        """Return the digest of a replica's state."""
        ...

    def reports_loss(self) -> bool:
        """Return whether the process reports committed entries that a leader lacks."""
        ...

    def counters(self) -> dict[str, int]:
        """Return the process's own counters of internal events."""
        ...


Start: TypeAlias = "Callable[[Host, bytes, Random, Instant], tuple[NodeCore, Inspector]]"
"""Creates a process from (host, journal, random number generator, now): its core and its inspector."""
