"""The messages between clients and nodes. The order of the fields is that on the wire (`gimmal.wire.codec`).

A `Request` has many operations and a `Reply` many results. They are matched by operation number: a reply may have
results of several requests, and the results of one request may come in several replies, in any order.
"""

from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, TypeAlias

from gimmal.types import Operation

Wire: TypeAlias = Any
"""Nested tuples of strings, bytes, integers, booleans and None."""


Group: TypeAlias = tuple[int, int, bytes, tuple[bytes, ...]]
"""(partition, leader epoch, channel, payloads) of published messages."""

LastSent: TypeAlias = tuple[int, int, int, int]
"""(partition, incarnation, series, number) of the last message of a partition's previous leader."""


class Refusal(IntEnum):
    """Why an operation has no result. After every refusal but UNDECIDED, this attempt was not carried out."""

    MOVED = 1  # the node does not lead the partition in this epoch: fetch the table and retry
    OVERLOADED = 2  # the node or the write session has too much pending: retry later
    INVALID = 3  # an argument is out of range
    NOT_AN_INTEGER = 4  # INCR on another value
    INTEGER_OVERFLOW = 5  # INCR beyond signed 64 bits
    TOO_LARGE = 6  # the result exceeds `limits.REPLY_BYTES_MAX`
    OUT_OF_MEMORY = 7  # the node has reached a limit
    WRONG_CLUSTER = 8  # the node belongs to another cluster
    NOT_ENOUGH_REPLICAS = 9  # too few replicas are in sync, or the leader cannot verify its leadership: retry later
    UNDECIDED = 10  # the leader was replaced before the commit: retry at the new one, with the same number
    SESSION_EXPIRED = 11  # open another write session
    TOO_OLD = 12  # the number is below the floor of the session
    DATA_LOST = 13  # all replicas of the partition were lost
    NO_QUEUE = 14  # DECLARE the shard first
    NO_GROUP = 15  # CREATE_GROUP first
    SETTINGS_MISMATCH = 16  # the queue exists with other settings
    QUEUE_FULL = 17  # the queue has `max_length` unsettled messages
    QUEUE_DELETED = 18  # the queue was deleted while the request waited
    GROUP_DELETED = 19  # the consumer group was deleted while the request waited
    OUT_OF_DISK = 20  # the disk of the node is full
    FORBIDDEN = 21  # the client does not have the right to it


class ErrorCode(IntEnum):
    """Why a node refused a whole message."""

    MALFORMED = 1  # it is not a well-formed message
    WRONG_CLUSTER = 2  # it is for another cluster
    UNEXPECTED = 3  # a node does not accept this kind of message from clients
    NOT_READY = 4  # the node does not belong to a cluster yet: try another node, or retry later
    TOO_MANY = 5  # the node has reached its limit of subscriptions
    FORBIDDEN = 6  # the client does not have the right to it


@dataclass(slots=True)
class Message:
    """The header of all messages.

    - `cluster`: id of the cluster, 16 bytes; empty if the sender does not know it or belongs to none.
    - `source`, `destination`: incarnation numbers of sender and receiver. Clients are 0; a client that does not know
      the incarnation of the node sends 0. A node ignores messages for another incarnation.
    - `table_version`: version of the cluster table that the sender has. A higher one means: fetch the table.
    """

    cluster: bytes
    source: int
    destination: int
    table_version: int


@dataclass(slots=True)
class Request(Message):
    """Client to node: operations, in the order in which they were started.

    `receipt` is that of the latest Reply that the client has read from this node (0: none). The node limits unread
    replies by it. `milliseconds_left` is the time until the last deadline of the operations; afterwards the node drops
    them.
    """

    receipt: int
    milliseconds_left: int
    operations: tuple[Operation, ...]


@dataclass(slots=True)
class Reply(Message):
    """Node to client: `results[i]` is the result of operation `numbers[i]`. `refusals` are (number, Refusal, text)."""

    receipt: int
    numbers: tuple[int, ...]
    results: tuple[Any, ...]
    refusals: tuple[tuple[int, int, str], ...]


@dataclass(slots=True)
class FetchTable(Message):
    """Client to node: request the cluster table. The header has the version that the client knows (0: none)."""


@dataclass(slots=True)
class TableRows(Message):
    """Node to client: the cluster table in the format of `gimmal.cluster.table`; None if the client's is current."""

    table: Wire


@dataclass(slots=True)
class FetchStatus(Message):
    """Client to node: request the status of the node."""


@dataclass(slots=True)
class Status(Message):
    """Node to client: the status as (name, value) pairs, such as name, state and counters."""

    facts: tuple[tuple[str, int | str], ...]


@dataclass(slots=True)
class KeepAlive(Message):
    """Client to node: a keepalive of a consumer, every second while it has messages in flight. There is no reply.

    `client` is the random id (16 bytes) that the client uses in CONSUME. After `limits.CLIENT_SILENCE_S` without a
    keepalive, the client's messages are redelivered.
    """

    client: bytes


@dataclass(slots=True)
class Disconnect(Message):
    """Client to node: the client closes. Its consume requests end, and its messages in flight are redelivered."""

    client: bytes


@dataclass(slots=True)
class Publication(Message):
    """Node to subscribers: published messages, sent under a topic of `gimmal.wire.topics`.

    - `series`: a node numbers the messages of a topic from 1 up within a series. After a change of leader or a restart
      it starts another series.
    - `first`: number of the first payload; without payloads, of the next one that will be sent.
    - `part`, `parts`: a payload above `limits.PUBLICATION_BYTES_MAX` comes alone in `parts` messages, `part` from 0 up.
    - `groups`: in the order of publishing. One without payloads announces the leader of a partition.
    - `last_sent`: with an announcement after a leadership transfer, the last message of the previous leader.
    """

    series: int
    first: int
    part: int
    parts: int
    groups: tuple[Group, ...]
    last_sent: tuple[LastSent, ...]


@dataclass(slots=True)
class Subscribe(Message):
    """Client to node with keys: each event is byte 1 (subscribe) or 0 (unsubscribe), then the topic of a receiver."""

    events: tuple[bytes, ...]


@dataclass(slots=True)
class SubscribeReply(Message):
    """Node to client: the reply to the first Subscribe of a connection. The pub/sub address may admit the client."""

    may_use_pubsub: bool


@dataclass(slots=True)
class Relayed(Message):
    """Node to client: the topic and the frame of a message to subscribers. The header is empty."""

    topic: bytes
    frame: bytes


@dataclass(slots=True)
class FetchDigests(Message):
    """Client to node: request digests of the node's replicas, from partition `first` on. The reply may have a part."""

    first: int


@dataclass(slots=True)
class Digests(Message):
    """Node to client: (partition, epoch, commit, digest) of replicas. `upcoming` is the next partition; -1: no more.

    A digest is 8 bytes. Replicas with the same state after entry `commit` have the same digest.
    """

    upcoming: int
    digests: tuple[tuple[int, int, int, bytes], ...]


@dataclass(slots=True)
class AdminRequest(Message):
    """Client to node: an operator's command for the meta group (`gimmal.cluster.meta.commands`)."""

    command: tuple[Any, ...]


@dataclass(slots=True)
class AdminReply(Message):
    """Node to client: the result of an AdminRequest: a `gimmal.cluster.meta.commands.Outcome`, its number and text."""

    outcome: int
    value: int
    text: str


@dataclass(slots=True)
class ErrorReply(Message):
    """The reply to a message that a node cannot process. `fault` is an `ErrorCode`."""

    fault: int
    text: str


@dataclass(slots=True)
class PreviousProblem(ErrorReply):
    """A `ErrorReply` that a client of the previous protocol version can read."""


def halves(message: Message) -> tuple[Message, Message] | None:
    """Split a Request or Reply in two that together are equivalent. Return None if it cannot be split."""
    if isinstance(message, Request):
        middle = len(message.operations) // 2
        if not middle:
            return None
        return (
            replace(message, operations=message.operations[:middle]),
            replace(message, operations=message.operations[middle:]),
        )
    if not isinstance(message, Reply) or len(message.numbers) + len(message.refusals) < 2:
        return None
    middle, refused = (len(message.numbers) + 1) // 2, len(message.refusals) // 2
    return (
        replace(
            message,
            numbers=message.numbers[:middle],
            results=message.results[:middle],
            refusals=message.refusals[:refused],
        ),
        replace(
            message,
            numbers=message.numbers[middle:],
            results=message.results[middle:],
            refusals=message.refusals[refused:],
        ),
    )
