"""The messages between nodes. The order of the fields is that on the wire (`gimmal.wire.codec`).

Components create messages with the header `BLANK` (Raft: `RAFT_BLANK`). `gimmal.node.core` fills it in when it sends
the message.
"""

from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from gimmal.types import Entry
from gimmal.wire import limits
from gimmal.wire.messages import Message, Wire

BLANK: Final = (b"", 0, 0, 0, "")
"""The header of a message before it is sent."""

RAFT_BLANK: Final = (*BLANK, "")

Rumor: TypeAlias = tuple[str, int, int, int, str, int, Any]
"""The state of a member as gossip spreads it: (name, incarnation, refutation, state, accuser, health, profile | None).

`gimmal.cluster.membership` defines the fields."""


@dataclass(slots=True)
class PeerMessage(Message):
    """The header of messages between nodes: that of `Message`, and the name of the sending node."""

    sender: str


# -- failure detection (SWIM): gimmal.cluster.membership -------------------------------------------------------


@dataclass(slots=True)
class Ping(PeerMessage):
    """Probe of the node `target`, with gossip as `rumors`. The sender ignores the reply to number 0."""

    number: int
    target: str
    rumors: tuple[Rumor, ...]


@dataclass(slots=True)
class PingRequest(PeerMessage):
    """Request to probe `target`, which did not reply to the sender."""

    number: int
    target: str
    rumors: tuple[Rumor, ...]


@dataclass(slots=True)
class Ack(PeerMessage):
    """Reply to a Ping or PingRequest: the target is alive."""

    number: int
    rumors: tuple[Rumor, ...]


@dataclass(slots=True)
class Nack(PeerMessage):
    """Reply to a PingRequest: the target did not reply to the sender of this message either (Lifeguard)."""

    number: int


@dataclass(slots=True)
class Gossip(PeerMessage):
    """Gossip without a probe."""

    rumors: tuple[Rumor, ...]


@dataclass(slots=True)
class ViewDigest(PeerMessage):
    """A digest, 8 bytes, of the sender's member states. A receiver with another digest replies with a View."""

    digest: bytes


@dataclass(slots=True)
class View(PeerMessage):
    """The states of all members. The reply (`is_answer`) has only those that are newer at the receiver."""

    is_answer: bool
    rumors: tuple[Rumor, ...]


# -- consensus of the meta group: gimmal.cluster.raft ---------------------------------------------------------


@dataclass(slots=True)
class RaftMessage(PeerMessage):
    """The header of Raft messages, in the sender's `term`.

    `peer` is the address for the reply: the receiver may not know a voter that has joined recently. `voter` and
    `target` are the voter identities of sender and receiver. A node that has lost its disk gets another identity, and
    ignores messages for the previous one.
    """

    peer: str
    voter: str
    target: str
    term: int


@dataclass(slots=True)
class VoteRequest(RaftMessage):
    """Raft's RequestVote, or PreVote if `is_pre_vote`. The candidate's log ends at (`last_index`, `last_term`)."""

    is_pre_vote: bool
    last_index: int
    last_term: int


@dataclass(slots=True)
class Vote(RaftMessage):
    """Reply to a VoteRequest. `term` is that of the request if the vote is granted, else that of the sender."""

    is_pre_vote: bool
    is_granted: bool


@dataclass(slots=True)
class AppendEntries(RaftMessage):
    """Raft's AppendEntries: (term, kind, payload) entries after (`prev_index`, `prev_term`); without any, a heartbeat.

    `commit` is the leader's commit index. `round` numbers the leader's messages; the reply repeats it.
    """

    prev_index: int
    prev_term: int
    commit: int
    round: int
    entries: tuple[tuple[int, int, Wire], ...]


@dataclass(slots=True)
class AppendReply(RaftMessage):
    """Reply to AppendEntries or InstallSnapshot.

    If `is_accepted`, the logs match up to `index`. Otherwise they match at most up to (`index`, `index_term`), where
    the leader continues. A term above the leader's means that it was replaced.
    """

    is_accepted: bool
    index: int
    index_term: int
    round: int


@dataclass(slots=True)
class InstallSnapshot(RaftMessage):
    """Raft's InstallSnapshot: the state after entry (`index`, `index_term`), and the (voters, learners) then."""

    index: int
    index_term: int
    round: int
    configuration: tuple[tuple[str, ...], tuple[str, ...]]
    state: Wire


# -- requests to the meta group: gimmal.cluster.meta ----------------------------------------------------------


@dataclass(slots=True)
class MetaRequest(PeerMessage):
    """Request to commit a command (`gimmal.cluster.meta.commands`). The reply repeats `number`."""

    number: int
    command: tuple[Any, ...]


@dataclass(slots=True)
class MetaReply(PeerMessage):
    """Reply to a MetaRequest: a `gimmal.cluster.meta.commands.Outcome`, its number and text.

    `leader` is the peer address of the meta group's leader; empty if the sender does not know it.
    """

    number: int
    outcome: int
    value: int
    text: str
    leader: str


@dataclass(slots=True)
class Heartbeat(PeerMessage):
    """A heartbeat from a member to the leader of the meta group.

    `wall_ms` is the wall clock of its machine, and `now_ms` the time of the cluster if the member knows it, else 0.
    Both are in Unix milliseconds. `replicas_max`: how many replicas the member has room for (`DataPlane.replicas_max`).
    """

    number: int
    wall_ms: int = 0
    now_ms: int = 0
    replicas_max: int = limits.PARTITIONS_MAX


@dataclass(slots=True)
class HeartbeatReply(PeerMessage):
    """Reply to a Heartbeat, from the leader of the meta group or a node that knows it (`leader` as in MetaReply).

    `is_granted`: the reply is a lease (`gimmal.cluster.lease`) for the table version in the header. `now_ms` is the
    time of the cluster in Unix milliseconds; 0 if the sender does not lead.
    """

    number: int
    leader: str
    is_granted: bool
    now_ms: int = 0


@dataclass(slots=True)
class SuggestTransfers(PeerMessage):
    """From the leader of the meta group to a node that leads too many partitions: transfer these leaderships.

    `changes` are (partition, epoch, version, name of the new leader). The message is repeated until the node has
    transferred them.
    """

    changes: tuple[tuple[int, int, int, str], ...]


# -- bootstrap of a cluster: gimmal.cluster.bootstrap ----------------------------------------------------------


@dataclass(slots=True)
class Hello(PeerMessage):
    """From a node without a cluster: its `profile`, and with how many nodes it bootstraps one (`expect`; 0: never).

    `trouble` in a reply (`is_answer`) is the reason why the receiver cannot take part.
    """

    profile: Wire
    expect: int
    is_answer: bool
    trouble: str


@dataclass(slots=True)
class ClusterInfo(PeerMessage):
    """Reply to a Hello from a member of a cluster: `leader` as in MetaReply, `peers` are addresses of members."""

    leader: str
    peers: tuple[str, ...]


@dataclass(slots=True)
class Lock(PeerMessage):
    """Request of the process `uuid` to take part in bootstrap `founding`, and in no other until a Release.

    Both are 16 bytes.
    """

    founding: bytes
    uuid: bytes


@dataclass(slots=True)
class Locked(PeerMessage):
    """Reply to a Lock: the sender, process `uuid`, takes part in bootstrap `founding` only."""

    founding: bytes
    uuid: bytes


@dataclass(slots=True)
class Release(PeerMessage):
    """Bootstrap `founding` was cancelled for good. The receiver can take part in another one."""

    founding: bytes


@dataclass(slots=True)
class Genesis(PeerMessage):
    """Bootstrap `founding` is complete: the (voters, learners) and the initial state of the meta group."""

    founding: bytes
    configuration: tuple[tuple[str, ...], tuple[str, ...]]
    state: Wire


# -- the table: gimmal.cluster.table_sync -----------------------------------------------------------------------


@dataclass(slots=True)
class FetchRows(PeerMessage):
    """Request the rows of the cluster table that changed after version `since` (0: all rows)."""

    since: int


@dataclass(slots=True)
class Rows(PeerMessage):
    """Reply to FetchRows: the changed rows in the format of `gimmal.cluster.table`; None if there are none."""

    table: Wire


# -- leadership transfer: gimmal.node.data.handler ------------------------------------------------------------


@dataclass(slots=True)
class ConsumersLastSeen(PeerMessage):
    """From the leader of `partition` in `epoch` to the node to which it transfers the leadership.

    `silences` has, for each client with messages of the partition in flight, its id (16 bytes) and the milliseconds
    since its last keepalive. The new leader continues these timeouts.
    """

    partition: int
    epoch: int
    silences: tuple[tuple[bytes, int], ...]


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


# -- replication of partitions: gimmal.replication ------------------------------------------------------------


@dataclass(slots=True)
class Append(PeerMessage):
    """New log entries of all partitions that the sender leads and the receiver follows. `number` counts these messages.

    - `alignments`: (partition, epoch, seq, epoch of that entry). The logs match up to `seq`: truncate the log there.
    - `sections`, applied afterwards: (partition, epoch, prev seq, prev epoch, commit, entries after prev).
    """

    number: int
    alignments: tuple[tuple[int, int, int, int], ...]
    sections: tuple[tuple[int, int, int, int, int, tuple[Entry, ...]], ...]


@dataclass(slots=True)
class AppendAck(PeerMessage):
    """Reply to an Append: its entries are in the logs of the sender, except for the `refused` partitions."""

    number: int
    refused: tuple[int, ...]


@dataclass(slots=True)
class Histories(PeerMessage):
    """From a follower to its leader, to find the point where their logs diverge: (partition, epoch, history).

    A history has (epoch, sequence number of its last entry) for each epoch in the follower's log.
    """

    histories: tuple[tuple[int, int, tuple[tuple[int, int], ...]], ...]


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


@dataclass(slots=True)
class SnapshotAck(PeerMessage):
    """Reply to SnapshotChunk: all chunks before `index` have arrived. `is_complete`: the snapshot is installed."""

    partition: int
    epoch: int
    base: int
    index: int
    is_complete: bool


@dataclass(slots=True)
class VerifyLeader(PeerMessage):
    """From a leader without a lease to its followers: is there a later epoch of any (partition, epoch)?

    `number` is used only once.
    """

    number: int
    epochs: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class LeaderVerified(PeerMessage):
    """Reply to VerifyLeader: the sender knows no later epoch, except for the `refused` partitions."""

    number: int
    refused: tuple[int, ...]
