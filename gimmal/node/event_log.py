"""Collects the log lines and counters of a node, with limits on both.

The core does no I/O: the server writes the lines that `drain` returns. A line that a peer can cause is logged at most
once a minute for each subject. One turn logs at most `_LINES_MAX` lines; further ones are only counted.
"""

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Final, Literal, TypeAlias

from gimmal.cluster.table import FENCED, Table

Level: TypeAlias = Literal["info", "warning", "error"]

LogLine: TypeAlias = tuple[Level, str]

_SILENCE_S: Final = 60.0
_SUBJECTS_MAX: Final = 256
_LINES_MAX: Final = 100
_NUMBERS_MAX: Final = 8


class RateLimit:
    """Allows one log line a minute for each subject, and `_SUBJECTS_MAX` subjects in a minute.

    Peers choose the subjects, so their number is limited too. The I/O layer uses this class for its own lines.
    """

    def __init__(self) -> None:
        self._allowed_at_s: dict[Hashable, float] = {}  # by subject, oldest first

    def allows(self, subject: Hashable, now_s: float) -> bool:
        """Return whether to log a line about a subject now. If so, the subject is silent for a minute."""
        allowed_at_s = self._allowed_at_s
        while allowed_at_s and now_s - allowed_at_s[oldest := next(iter(allowed_at_s))] >= _SILENCE_S:
            del allowed_at_s[oldest]
        if subject in allowed_at_s or len(allowed_at_s) >= _SUBJECTS_MAX:
            return False
        allowed_at_s[subject] = now_s
        return True


class EventLog:
    """Lines for the log, and counters."""

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter()
        self.lines: list[LogLine] = []  # since the last `drain`
        self._left_out = 0
        self._rate_limit = RateLimit()

    def log(self, level: Level, text: str) -> None:
        """Log a line, for events that are rare by nature."""
        if len(self.lines) < _LINES_MAX:
            self.lines.append((level, text))
        else:
            self._left_out += 1

    def allows(self, subject: str, now: float) -> bool:
        """Return whether to log a line about a subject now: once a minute. For lines that take time to write."""
        return self._rate_limit.allows(subject, now)

    def log_limited(self, level: Level, subject: str, text: str, now: float) -> None:
        """Log a line unless another one with the same subject was logged in the last minute."""
        if self.allows(subject, now):
            self.log(level, text)

    def drain(self) -> list[LogLine]:
        """Return and clear the lines."""
        lines, self.lines = self.lines, []
        if self._left_out:
            lines.append(("warning", f"{self._left_out} more lines of this turn were not logged"))
            self._left_out = 0
        return lines


def table_changes(before: Table | None, after: Table) -> list[LogLine]:
    """Return log lines about nodes, lost data and dates that differ between two tables."""
    lines: list[LogLine] = []
    for row in after.nodes:
        known = before.node(row.name) if before is not None else None
        node = f"node {row.name} (incarnation {row.incarnation}, at {row.peer})"
        if known is None or known.incarnation != row.incarnation:
            lines.append(("info", f"{node} was registered"))
        elif known.status != row.status:
            lines.append(("info", f"{node} was {'fenced' if row.status == FENCED else 'unfenced'}"))
    if before is not None:
        removed = [row.name for row in before.nodes if after.node(row.name) is None]
        lines += [("info", f"node {name} was removed from the cluster") for name in removed]
        lines += [("warning", text) for text in losses(before, after)]
        if moved_ms := after.calendar.offset_ms - before.calendar.offset_ms:
            text = f"date of the cluster moved by {moved_ms / 1000:+,.1f} s, to that of most wall clocks"
            lines.append(("warning", f"{text}. Durations do not change"))
    return lines


def losses(before: Table, after: Table) -> list[str]:
    """Return log lines about partitions that were lost or restarted: one for each kind of loss and leader."""
    lost: list[int] = []
    restarted: dict[str, list[int]] = {}
    for number, (old, new) in enumerate(zip(before.partitions, after.partitions, strict=True)):
        if new is old:
            continue
        if new.reset_epoch > old.reset_epoch:
            restarted.setdefault(new.leader or "no leader", []).append(number)
        elif new.is_lost and not old.is_lost:
            lost.append(number)
    lines = [
        f"{named_partitions(numbers)} restarted with the data of {leader}; all other data is lost"
        for leader, numbers in restarted.items()
    ]
    if lost:
        lines.append(
            f"{named_partitions(lost)} lost: all in-sync replicas have lost their data. If a node has started "
            "without its data directory, restart it with that. To continue with what the other replicas have, run "
            "`gimmal recover --accept-loss`"
        )
    return lines


def named_partitions(numbers: Sequence[int]) -> str:
    """Return a text such as "partitions 1, 4 and 9 more"; an empty one without numbers."""
    if not numbers:
        return ""
    named = ", ".join(map(str, numbers[:_NUMBERS_MAX]))
    more = f" and {len(numbers) - _NUMBERS_MAX} more" if len(numbers) > _NUMBERS_MAX else ""
    return f"partition{'s' if len(numbers) > 1 else ''} {named}{more}"
