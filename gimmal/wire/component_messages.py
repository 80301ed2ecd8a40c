"""The wire messages that partition leaders exchange about queues, channels, transactions and memory.

The components of a leader (`gimmal.node.leader.component`) send and receive them.

The messages are declared and sent like those in `gimmal.wire.peer_messages`.
"""

from dataclasses import dataclass

from gimmal.types import Command
from gimmal.wire import checks, limits
from gimmal.wire.messages import ANY_BYTES, NUMBERS, define, rows_of
from gimmal.wire.peer_messages import FROM_NODES, PeerMessage
from gimmal.wire.schema import NATURAL, UUID, Check

# -- leadership transfer: gimmal.node.queues and gimmal.node.pubsub ------------------------------------------


@dataclass(slots=True)
class ConsumersLastSeen(PeerMessage):
    """From the leader of `partition` in `epoch` to the node to which it transfers the leadership.

    `silences` has, for each client with messages of the partition in flight, its id (16 bytes) and the milliseconds
    since its last keepalive. The new leader continues these timeouts.
    """

    partition: int
    epoch: int
    silences: tuple[tuple[bytes, int], ...]


define(
    ConsumersLastSeen,
    119,
    FROM_NODES,
    partition=NATURAL,
    epoch=NATURAL,
    silences=rows_of(UUID, NATURAL, high=limits.SILENCES_MAX),
)


@dataclass(slots=True)
class ChannelsLastSent(PeerMessage):
    """From the leader of `partition` in `epoch` to the node to which it transfers the leadership.

    `streams` has the topic of each channel and pattern with its series and last number. The sender publishes nothing
    more before the partition's row has a later version than `version`.
    """

    partition: int
    epoch: int
    version: int
    streams: tuple[tuple[bytes, int, int], ...]


define(
    ChannelsLastSent,
    120,
    FROM_NODES,
    partition=NATURAL,
    epoch=NATURAL,
    version=NATURAL,
    streams=rows_of(ANY_BYTES, NATURAL, NATURAL, high=limits.LAST_SENT_MAX),
)


# -- transactions: gimmal.node.transactions -------------------------------------------------------------------


@dataclass(slots=True)
class TransactionCommands(PeerMessage):
    """From one leader to another: (partition, command) that end transactions. There is no reply.

    With `destination` 0 it is on a detour around a broken link, and the receiver passes it on to the leader.
    """

    commands: tuple[tuple[int, Command], ...]


define(
    TransactionCommands,
    135,
    FROM_NODES,
    commands=rows_of(NATURAL, Check(checks.is_logged), high=limits.TRANSACTION_COMMANDS_MAX),
)


@dataclass(slots=True)
class LargeTransaction(PeerMessage):
    """From a leader to the voters: it has proposed what may keep each replica silent for so long. There is no reply."""

    busy_ms: int


define(LargeTransaction, 136, FROM_NODES, busy_ms=NATURAL)


# -- memory: gimmal.node.data -------------------------------------------------------------------------------


@dataclass(slots=True)
class CacheShare(PeerMessage):
    """From a full follower to a leader: the cache that its partitions may have together. There is no reply."""

    partitions: tuple[int, ...]
    entries_max: int
    bytes_max: int


define(CacheShare, 150, FROM_NODES, partitions=NUMBERS, entries_max=NATURAL, bytes_max=NATURAL)


@dataclass(slots=True)
class KeptData(PeerMessage):
    """From a nearly full follower to its leaders: its kept data as a part of each limit; 0 where it has room.

    `inherited_percent` is always 100. Nobody reads it, but only a new version of the protocol can remove a field.
    """

    memory_percent: int
    entries_percent: int
    inherited_percent: int


define(KeptData, 151, FROM_NODES, memory_percent=NATURAL, entries_percent=NATURAL, inherited_percent=NATURAL)
