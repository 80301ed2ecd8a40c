"""Converts between the time of a cluster, which measures durations, and dates.

The time of a cluster is in its logs, so it never goes back, and a correction of the wall clocks must not move it. The
date is that time plus an offset, which the meta group changes when most wall clocks were set. Earlier offsets are kept,
so that an event keeps its date. `docs/internals/decisions-cluster.md#durations-and-dates` has the reasons.
"""

from typing import Any, Final, NamedTuple

from gimmal.wire.schema import Int, Many, Row

LATEST_MS: Final = 253_402_300_800_000
"""The year 10000. Later times are ignored: a clock would soon exceed what a message can contain."""

TIME_MS: Final = Int(0, LATEST_MS)
OFFSET_MS: Final = Int(-LATEST_MS, LATEST_MS)

_CHANGES_MAX: Final = 16
_CHANGES: Final = Many(Row(TIME_MS, OFFSET_MS), low=0, high=_CHANGES_MAX)


class Calendar(NamedTuple):
    """The offsets of a cluster. Times and dates are in Unix milliseconds.

    `changes` has (time from which it applies, offset), in order. Before the first one, the offset is 0.
    """

    changes: tuple[tuple[int, int], ...] = ()

    @classmethod
    def from_wire(cls, changes: Any) -> "Calendar":
        """Return the calendar with these `changes`. Raises ValueError if they are malformed."""
        if not _CHANGES.accepts(changes):
            raise ValueError("the offsets of the date are malformed")
        return cls(changes)

    @property
    def offset_ms(self) -> int:
        """How far the date is ahead of the time now."""
        return self.changes[-1][1] if self.changes else 0

    @property
    def changed_ms(self) -> int:
        """The time of the last change; 0 without one."""
        return self.changes[-1][0] if self.changes else 0

    def offset_after_stop(self, date_ms: int, stopped_ms: int) -> int:
        """Return the offset by which the least time has passed between a stop at a time, and a start at a date.

        Wall clocks that have gone back may have been wrong, and be right again. Then an earlier offset applies.
        """
        offsets_ms = 0, *(offset_ms for _, offset_ms in self.changes)
        return max([self.offset_ms, *(offset_ms for offset_ms in offsets_ms if date_ms - offset_ms >= stopped_ms)])

    def with_offset(self, from_ms: int, offset_ms: int) -> "Calendar":
        """Return the calendar with another offset from a time on. If it is full, the oldest times get a later one."""
        changes = (*self.changes, (max(from_ms, self.changed_ms), offset_ms))
        if len(changes) > _CHANGES_MAX:
            _, oldest_offset_ms = changes[1]
            changes = ((0, oldest_offset_ms), *changes[2:])
        return Calendar(changes)

    def date_of(self, time_ms: int) -> int:
        """Return the date that the cluster had at a time."""
        for from_ms, offset_ms in self.changes[::-1]:
            if time_ms >= from_ms:
                return max(0, time_ms + offset_ms)
        return time_ms

    def time_of(self, date_ms: int) -> int:
        """Return the time at which the cluster has last reached a date, or has skipped it."""
        until_ms = LATEST_MS
        for from_ms, offset_ms in self.changes[::-1]:
            if date_ms >= from_ms + offset_ms:
                return min(date_ms - offset_ms, until_ms)
            until_ms = from_ms
        return min(date_ms, until_ms)
