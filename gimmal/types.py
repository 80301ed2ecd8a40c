"""Types that several packages share: commands, operations and log entries, incarnations, and clock readings."""

from typing import Any, Final, NamedTuple, TypeAlias

Command: TypeAlias = tuple[Any, ...]
"""`(code, *arguments)`: one operation on a partition (`gimmal.wire.commands`), or one for the meta group."""

PlacedCommand: TypeAlias = tuple[int, Command]
"""`(partition, command)`: a command and where it goes."""

LowWatermark: TypeAlias = int | tuple[int, ...]
"""The lowest number of a write session without a reply, or a tuple of it and further numbers, see `Operation`."""

Operation: TypeAlias = tuple[int, int, int, int, LowWatermark, Command]
"""`(number, partition, leader epoch, session, low_watermark, command)`: a command as a client sends it.

- `number`: chosen by the client, from 1 up, never reused. The reply repeats it.
- `leader epoch`: the epoch that the client knows; 0 for any leader. With 0, any replica may answer a read.
- `session`: the write session (`gimmal.store.sessions`); 0 for none.
- `low_watermark`: the lowest number of the session without a reply; 0 without a session. If the client has given up
  operations above it, a tuple of the low watermark and their numbers: from then on, the partition does not apply them.

A PUBLISH has no session. In these two fields, it has the id of its publisher, and the epoch of the attempt that it
repeats, or 0: `gimmal.node.pubsub.recent`.
"""

Origin: TypeAlias = tuple[int, int, LowWatermark]
"""`(session, number, low_watermark)` of an operation; zeros for a command that no client has sent."""

Entry: TypeAlias = tuple[Any, ...]
"""`(leader epoch, now_ms, session, number, low_watermark, command)`: a command in the log of a partition.

Its sequence number, from 1 up, is its position in the log. `now_ms` is the leader's clock at the time of the append,
in Unix milliseconds. `session`, `number` and `low_watermark` are those of the operation; 0 for the leader's own
commands.

The type has no fixed length, because compiled code would then build the tuple and its numbers anew for each call.
"""


NodeStatus: TypeAlias = dict[str, int | str]
"""What a node or one of its parts reports about itself: numbers and texts by their names."""


class Incarnation(NamedTuple):
    """One run of a node. A node that restarts keeps its name and gets another number."""

    name: str
    number: int


class Instant(NamedTuple):
    """One reading of both clocks of a machine, taken once per turn of the event loop.

    `seconds` is monotonic, also while the machine is suspended, and drives all timers. `unix_ms` is the wall clock, or
    the time of the cluster (`gimmal.node.cluster_clock`), which stamps log entries and need not be the date.
    """

    seconds: float
    unix_ms: int


_new_tuple: Final[Any] = tuple.__new__


def instant(seconds: float, unix_ms: int) -> Instant:
    """Return an `Instant`, without the call of an interpreted function that its constructor is."""
    now: Instant = _new_tuple(Instant, (seconds, unix_ms))
    return now


def incarnation_of(name: str, number: int) -> Incarnation:
    """Return an `Incarnation`, in the same way as `instant`."""
    member: Incarnation = _new_tuple(Incarnation, (name, number))
    return member
