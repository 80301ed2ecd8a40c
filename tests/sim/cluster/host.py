"""A simulated machine: an address, clocks, an optional disk, and at most one process at a time.

The state of the machine survives its processes. `World.start` resets the state of the process.
"""

from dataclasses import dataclass, field
from typing import Final

from gimmal.cluster.meta.parameters import LOST_AFTER_S
from gimmal.cluster.table import Table
from gimmal.node.core import NodeCore
from gimmal.node.data.memory import MemoryLimits
from gimmal.replication.replica_manager import LOG_BYTES
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.disk import Disk
from tests.sim.cluster.network import Link
from tests.sim.cluster.segment_log import SegmentLog
from tests.sim.cluster.subject import UNREGISTERED, Identity, Inspector, RaftState, ReplicaState

NEVER: Final = float("inf")
HOME: Final = "home"
FOREIGN: Final = "foreign"
SECOND: Final = "second "
"""With a cluster id, the group of machines that have left the planned cluster for another one."""


def client_address_of(address: str) -> str:
    """Return the client address of the node with this peer address."""
    return address.replace(":7701", ":7700")


@dataclass(slots=True)
class Settings:
    """Command-line options with which the node is started, each time."""

    name: str
    address: str
    seeds: tuple[str, ...]
    expect: int  # 0: it does not bootstrap a cluster
    is_durable: bool
    stores_replicas: bool = False
    zone: str = ""
    log_bytes: int = LOG_BYTES
    lost_after_s: float = LOST_AFTER_S
    limits: MemoryLimits = field(default_factory=MemoryLimits)


@dataclass(slots=True)
class ObservedLog:
    """The last observed log of a voter: the terms of entries `first`, `first + 1` and so on."""

    first: int = 1
    base_term: int = 0
    terms: list[int] = field(default_factory=list)

    @property
    def last(self) -> int:
        return self.first + len(self.terms) - 1

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at an index, or None if it is compacted or missing."""
        if index == self.first - 1:
            return self.base_term
        return self.terms[index - self.first] if self.first <= index <= self.last else None


@dataclass(slots=True, eq=False)
class Host:
    """One machine. `group` names the cluster that it is configured to join; `generation` counts its processes."""

    settings: Settings
    clock: HostClock
    group: str = HOME
    is_impostor: bool = False
    disk: Disk | None = None
    stored_log: SegmentLog | None = None  # of its replicas
    links: dict[str, Link] = field(default_factory=dict)
    generation: int = 0
    retired: bool = False
    sync_delay_s: float = 0.0  # how much slower its disk is than the others
    crash_point: str = ""  # the step of the next write at which the process crashes

    # State of the current process:
    core: NodeCore | None = None
    inspector: Inspector | None = None
    uuid: bytes = b""
    inbox: list[object] = field(default_factory=list)
    stopped_until: float = 0.0
    is_exiting: bool = False  # it has got SIGTERM
    deadline: float = NEVER
    deadline_s: float = NEVER
    armed_at: float = NEVER

    # Last observed state; a machine with a disk keeps it while it is down, because its process will return:
    identity: Identity = UNREGISTERED
    table: Table | None = None
    voter: str = ""
    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    electorates: tuple[tuple[str, ...], ...] = ()
    raft: RaftState | None = None
    log: ObservedLog = field(default_factory=ObservedLog)
    replicas: dict[int, ReplicaState] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.settings.name

    @property
    def address(self) -> str:
        return self.settings.address

    @property
    def client_address(self) -> str:
        return client_address_of(self.settings.address)

    @property
    def is_up(self) -> bool:
        return self.core is not None

    @property
    def has_journal(self) -> bool:
        """Return whether the process can crash and return as the same voter."""
        return self.disk is not None and not self.disk.is_blank

    @property
    def can_return(self) -> bool:
        """Return whether the machine's vote is preserved: the process runs, or its state is on the disk."""
        return not self.retired and (self.core is not None or self.has_journal)

    def clear(self) -> None:
        """Drop the observed state of a process that has lost its memory."""
        self.identity, self.table, self.raft = UNREGISTERED, None, None
        self.voter, self.voters, self.learners, self.log = "", (), (), ObservedLog()
        self.replicas, self.electorates = {}, ()
