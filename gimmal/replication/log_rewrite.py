"""Shortens the log on a disk: writes the state of all replicas again, after which earlier messages are not needed.

A rewrite begins when more has been written than `REWRITE_BYTES` and than twice the memory of the replicas. So each byte
is written again once at most. Each write of the node has a part of it, with `_PACE` times the size of the new entries:
so the log grows only by a part of the data before the earlier messages are deleted. A write has no part while the disk
has not acknowledged the last one: a slow disk would fill the memory.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from gimmal.replication.disk_frames import copy_of, state_parts
from gimmal.replication.replica import Replica

REWRITE_BYTES: Final = 256 * 1024 * 1024
_PACE: Final = 3
_REPAIR_BYTES: Final = 1024 * 1024
"""The least size of a part after damage: a node without clients writes one each second."""


class RewritePart(NamedTuple):
    """The frames of a rewrite that belong to one write, and whether the rewrite begins or ends with it."""

    frames: list[bytes]
    begins: bool = False
    ends: bool = False


class LogRewrite:
    """Decides what to write again. `written_bytes` have been written since the last rewrite began.

    `is_repairing` from `repair` until a rewrite that began after it has ended. `count` is the number of rewrites.
    """

    def __init__(self, written_bytes: int) -> None:
        self._written_bytes = written_bytes
        self.is_repairing = False
        self.count = 0
        self._has_changed = False  # since the last rewrite began
        self._parts: Iterator[list[bytes]] | None = None  # of the rewrite in progress
        self._number = 0  # of the last write with a part
        self._due_bytes = 0  # of the next part

    def repair(self) -> None:
        """Begin a rewrite, also in place of one in progress: the log is damaged."""
        self.is_repairing, self._parts = True, None

    def on_write(self, frames: list[bytes]) -> None:
        """Record the messages of a write that are not part of a rewrite."""
        size_bytes = sum(map(len, frames))
        self._written_bytes += size_bytes
        self._due_bytes += _PACE * size_bytes
        self._has_changed = self._has_changed or bool(frames)

    def next_part(
        self, replicas: Mapping[int, Replica], number: int, stored: int, free_bytes: int, refusal: str
    ) -> RewritePart:
        """Return the part for write `number`. The disk has the writes up to `stored`, and is full with a `refusal`."""
        if self._number > stored:
            return RewritePart([])
        begins = self._parts is None and self._is_due(replicas, free_bytes, is_full=bool(refusal))
        if begins:
            self._parts = _parts_of(replicas)
            self._written_bytes, self._due_bytes, self._has_changed = 0, 0, False
        if self._parts is None:
            return RewritePart([])
        self._number = number
        self._due_bytes += _REPAIR_BYTES * self.is_repairing
        frames = list[bytes]()
        for part in self._parts:
            frames += part
            self._due_bytes -= sum(map(len, part))
            if self._due_bytes <= 0:
                self._due_bytes = 0
                return RewritePart(frames, begins)
        self._parts, self.is_repairing = None, False
        self.count += 1
        return RewritePart(frames, begins, ends=True)

    def _is_due(self, replicas: Mapping[int, Replica], free_bytes: int, *, is_full: bool) -> bool:
        """Return whether a rewrite should begin. It does so much earlier if the disk is full."""
        is_long = self._has_changed and self._written_bytes > (REWRITE_BYTES // 64 if is_full else REWRITE_BYTES)
        if not (is_long or self.is_repairing):
            return False
        live_bytes = sum(replica.engine.keys.footprint.size_bytes for replica in replicas.values())
        return (self.is_repairing or self._written_bytes > 2 * live_bytes) and free_bytes > live_bytes


def _parts_of(replicas: Mapping[int, Replica]) -> Iterator[list[bytes]]:
    for partition in list(replicas):
        replica = replicas.get(partition)
        if replica is not None:  # else it was deleted meanwhile
            yield from state_parts(partition, copy_of(replica), is_repeated=True)
