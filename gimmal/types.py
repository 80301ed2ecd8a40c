"""Types that several packages share: commands, operations and log entries, incarnations, and clock readings."""

from typing import Any, Final, NamedTuple, TypeAlias

Command: TypeAlias = tuple[Any, ...]
"""`(code, *arguments)`: one operation on a partition (`gimmal.wire.commands`), or one for the meta group."""

PlacedCommand: TypeAlias = tuple[int, Command]
"""`(partition, command)`: a command and where it goes."""

LowWatermark: TypeAlias = int | tuple[int, ...]
"""Tells a partition which stored replies a client no longer needs. `Operation` describes its two forms."""

Operation: TypeAlias = tuple[int, int, int, int, LowWatermark, Command]
"""`(number, partition, leader epoch, session, low_watermark, command)`: a command as a client sends it.

- `number`: chosen by the client, from 1 up, never reused. The reply repeats it.
- `leader epoch`: the epoch that the client knows; 0 for any leader. With 0, any replica may answer a read.
- `session`: the write session (`gimmal.store.sessions`); 0 for none.
- `low_watermark`: the lowest number of the session without a reply; 0 without a session. If the client has given up
  operations above it, a tuple of the low watermark and their numbers: from then on, the partition does not apply them.

A PUBLISH is not logged and has no write session, so it uses two fields differently. `session` is the id of the
publisher. `low_watermark` is 0, or for a retry the leader epoch of the earlier attempt. The leader needs both to detect
duplicates (`gimmal.node.pubsub.recent`).
"""

Origin: TypeAlias = tuple[int, int, LowWatermark]
"""`(session, number, low_watermark)` of an operation; zeros for a command that no client has sent."""

Entry: TypeAlias = tuple[Any, ...]
"""`(leader epoch, now_ms, session, number, low_watermark, command)`: a command in the log of a partition.

Its sequence number, from 1 up, is its position in the log. `now_ms` is the leader's clock at the time of the append,
in Unix milliseconds. `session`, `number` and `low_watermark` are those of the operation; 0 for the leader's own
commands.

The type is declared without a fixed length for speed: mypyc unpacks tuples of a fixed length, and would allocate the
tuple and its integers again whenever an entry is passed on.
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
    the common time of the cluster, with which leaders stamp log entries. That time can differ from the calendar date,
    because it does not follow when the wall clocks are set (`gimmal.node.cluster_clock`).
    """

    seconds: float
    unix_ms: int


_new_tuple: Final[Any] = tuple.__new__


def instant(seconds: float, unix_ms: int) -> Instant:
    """Return an `Instant`. This is faster than `Instant(...)`, because the constructor runs as interpreted Python."""
    now: Instant = _new_tuple(Instant, (seconds, unix_ms))
    return now


def incarnation_of(name: str, number: int) -> Incarnation:
    """Return an `Incarnation`, in the same way as `instant`."""
    member: Incarnation = _new_tuple(Incarnation, (name, number))
    return member
