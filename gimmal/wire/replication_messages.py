"""The messages of `gimmal.replication`, between the leader of a partition and its followers.

They are declared and sent like those in `gimmal.wire.peer_messages`.
"""

from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from gimmal.compilation import mypyc_attr
from gimmal.wire import checks, limits
from gimmal.wire.messages import NUMBERS, Wire, define, rows_of
from gimmal.wire.peer_messages import EPOCHS, FROM_NODES, PeerMessage
from gimmal.wire.schema import BOOL, NATURAL, TREE, Check, Int


@mypyc_attr(serializable=True)
@dataclass(slots=True, init=False)
class Append(PeerMessage):
    """New log entries of all partitions that the sender leads and the receiver follows. `number` counts these messages.

    - `alignments`: (partition, epoch, seq, epoch of that entry). The logs match up to `seq`: truncate the log there.
    - `sections`, applied afterwards: (partition, epoch, prev seq, prev epoch, commit, entries after prev).
    """

    number: int
    alignments: tuple[tuple[int, int, int, int], ...]
    sections: tuple[tuple[Any, ...], ...]

    def __init__(  # noqa: PLR0917 - the fields, in their order on the wire
        self,
        cluster: bytes,
        source: int,
        destination: int,
        table_version: int,
        sender: str,
        number: int,
        alignments: tuple[tuple[int, int, int, int], ...],
        sections: tuple[tuple[Any, ...], ...],
    ) -> None:
        self.cluster = cluster
        self.source = source
        self.destination = destination
        self.table_version = table_version
        self.sender = sender
        self.number = number
        self.alignments = alignments
        self.sections = sections


define(
    Append,
    112,
    FROM_NODES,
    items_max=limits.TABLE_ITEMS_MAX,
    number=NATURAL,
    alignments=rows_of(NATURAL, NATURAL, NATURAL, NATURAL, high=limits.SECTIONS_MAX),
    sections=Check(checks.are_sections),
)


@mypyc_attr(serializable=True)
@dataclass(slots=True, init=False)
class AppendAck(PeerMessage):
    """Reply to an Append: its entries are in the logs of the sender, except for the `refused` partitions."""

    number: int
    refused: tuple[int, ...]

    def __init__(  # noqa: PLR0917 - the fields, in their order on the wire
        self,
        cluster: bytes,
        source: int,
        destination: int,
        table_version: int,
        sender: str,
        number: int,
        refused: tuple[int, ...],
    ) -> None:
        self.cluster = cluster
        self.source = source
        self.destination = destination
        self.table_version = table_version
        self.sender = sender
        self.number = number
        self.refused = refused


define(AppendAck, 113, FROM_NODES, number=NATURAL, refused=NUMBERS)


TRUSTED: Final = 0
RESTORED: Final = 1
DIVERGED: Final = 2
"""The standing of a follower's log. A leader may change a trusted one. It first has to compare one that was restored
from a disk with its own. One that has diverged stays as it is: `gimmal.replication.divergence`."""

LogHistory: TypeAlias = tuple[int, int, tuple[tuple[int, int], ...], int, tuple[tuple[int, int], ...], int]
"""(partition, epoch, history, commit, starts, standing) of a follower's log.

`history` has (epoch, sequence number of its last entry) for each epoch in the log. `starts` has (epoch, time of its
first entry in Unix milliseconds) from the epoch of entry `commit` on."""


@dataclass(slots=True)
class Histories(PeerMessage):
    """From a follower to its leader, to find the last entry that their logs have in common."""

    histories: tuple[LogHistory, ...]


define(
    Histories,
    114,
    FROM_NODES,
    items_max=limits.TABLE_ITEMS_MAX,
    histories=rows_of(NATURAL, NATURAL, EPOCHS, NATURAL, EPOCHS, Int(TRUSTED, DIVERGED), high=limits.SECTIONS_MAX),
)


@dataclass(slots=True)
class LogsCompared(PeerMessage):
    """Reply to Histories: (partition, epoch, whether the log has diverged). It omits trusted logs that have not."""

    results: tuple[tuple[int, int, bool], ...]


define(
    LogsCompared,
    121,
    FROM_NODES,
    items_max=limits.TABLE_ITEMS_MAX,
    results=rows_of(NATURAL, NATURAL, BOOL, high=limits.SECTIONS_MAX),
)


@dataclass(slots=True)
class SnapshotChunk(PeerMessage):
    """Chunk `index` of a snapshot of a partition after entry `base`, whose epoch is `base_epoch`.

    `now_ms` is the timestamp of the log at that entry in Unix milliseconds, `checksum` the CRC-32 of the packed chunk.
    """

    partition: int
    epoch: int
    base: int
    base_epoch: int
    now_ms: int
    index: int
    is_last: bool
    checksum: int
    chunk: Wire


define(
    SnapshotChunk,
    115,
    FROM_NODES,
    items_max=limits.TABLE_ITEMS_MAX,
    partition=NATURAL,
    epoch=NATURAL,
    base=NATURAL,
    base_epoch=NATURAL,
    now_ms=NATURAL,
    index=NATURAL,
    is_last=BOOL,
    checksum=NATURAL,
    chunk=TREE,
)


@dataclass(slots=True)
class SnapshotAck(PeerMessage):
    """Reply to SnapshotChunk: all chunks before `index` have arrived. `is_complete`: the snapshot is installed."""

    partition: int
    epoch: int
    base: int
    index: int
    is_complete: bool


define(SnapshotAck, 116, FROM_NODES, partition=NATURAL, epoch=NATURAL, base=NATURAL, index=NATURAL, is_complete=BOOL)


@dataclass(slots=True)
class VerifyLeader(PeerMessage):
    """From a leader without a lease to its followers: is there a later epoch of any (partition, epoch)?

    `number` is used only once, except for 0, which only asks for a sign of life.
    """

    number: int
    epochs: tuple[tuple[int, int], ...]


define(VerifyLeader, 117, FROM_NODES, number=NATURAL, epochs=EPOCHS)


@dataclass(slots=True)
class LeaderVerified(PeerMessage):
    """Reply to VerifyLeader: the sender knows no later epoch, except for the `refused` partitions."""

    number: int
    refused: tuple[int, ...]


define(LeaderVerified, 118, FROM_NODES, number=NATURAL, refused=NUMBERS)

BULK: Final[frozenset[type[PeerMessage]]] = frozenset([Append, SnapshotChunk, LogsCompared])
"""The messages that have a connection of their own, so that no heartbeat, vote or acknowledgement waits for megabytes.

They keep their order among each other, and so do all other messages. LogsCompared is small, but a follower refuses the
entries and chunks that overtake it."""
