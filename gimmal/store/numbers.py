"""A partition's numbering of key versions, message ids and fencing tokens, and its history of leader epochs.

The numbers are derived from the position in the log.

Clients keep these numbers, so they must never decrease. A restore therefore jumps past the highest one in its backup,
with SKIP_NUMBERS. The entries that `Engine.apply` itself acts on are defined here too: NOOP, DIGEST_MARK and SET_LEVEL.
"""

from typing import Final, TypeAlias

from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import Part, since
from gimmal.wire.permissions import ADMIN
from gimmal.wire.schema import LEVEL, POSITIVE, Int

PART: Final[Part] = Part("numbers")

EpochStart: TypeAlias = tuple[int, int, int]
"""(epoch, sequence number, time in Unix milliseconds) of the no-op with which a leader epoch begins."""

EPOCH_STARTS_MAX: Final = 64


class Numbers:
    """The numbers of a partition's entries as its state has them: versions, message numbers and tokens.

    They are the sequence numbers of the log, increased by `offset`. Clients keep them, and a fencing token, for
    example, must never decrease. So they begin above `Table.first_number`, and after a backup is loaded they are higher
    than all numbers in it.

    `epoch_starts` has the last `EPOCH_STARTS_MAX` epochs of the log that has led to this state, the oldest first. No
    command reads them, so digests and backups do not have them.
    """

    __slots__ = ("epoch_starts", "offset")

    def __init__(self) -> None:
        self.offset = 0
        self.epoch_starts: tuple[EpochStart, ...] = ()

    def on_epoch(self, start: EpochStart) -> None:
        """Record that the first entry of an epoch was applied."""
        self.epoch_starts = (*self.epoch_starts, start)[-EPOCH_STARTS_MAX:]


def _skip_numbers(numbers: Numbers, seq: int, now_ms: int, command: Command) -> bool:
    """Let the next entry have a higher number than the given one. Return whether that is a change."""
    missing = max(0, command[1] - seq)
    numbers.offset += missing
    return missing > 0


_NUMBER: Final = Int(0, limits.SKIPPED_NUMBER_MAX)
SKIP_NUMBERS: Final = PART.write(25, "skip numbers", _skip_numbers, _NUMBER, permission=ADMIN, growth=None)


def _do_nothing(numbers: Numbers, seq: int, now_ms: int, command: Command) -> None:
    """Change nothing."""


NOOP: Final = PART.internal(66, "no-op", _do_nothing, may_free=False)
"""The first entry of each epoch: its commit shows that all earlier ones have committed."""

DIGEST_MARK: Final = PART.internal(79, "digest mark", _do_nothing, POSITIVE, may_free=False)
"""The entry at which replicas are compared. Its argument identifies the comparison: `gimmal.node.data.digests`."""

SET_LEVEL: Final = PART.internal(78, "set level", _do_nothing, LEVEL, may_free=False)
"""Gives the entries after it the effects of a feature level: `Engine.level`."""
since(10, SET_LEVEL)
