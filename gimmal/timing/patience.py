"""Decides for which readers of a stream a sender waits: those that keep reading. No I/O.

A sender cannot know whether a reader will continue, so one that stops costs the others `STOPPED_AFTER_S`. That must not
repeat. So a reader that has stopped is on *probation*: nobody waits for it until it has taken more than the buffers of
a connection can contain. It may return under another name, so new readers are on probation too, for a while.

A node uses this for the links of its subscribers, and the gateway for its clients.
"""

import math
from typing import Final

STOPPED_AFTER_S: Final = 1.8
"""A reader has stopped if it takes nothing for this long. Users are promised a delay of at most 2 s."""

PROBATION_BYTES: Final = 32 * 1024 * 1024
DISTRUST_S: Final = 60.0
"""For this long after a reader has let a sender down, new readers begin on probation."""


class Patience:
    """What one sender has learned of its readers. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._distrusts_until_s = -math.inf

    def new_reader(self, now_s: float) -> "Reader":
        return Reader(self, now_s, PROBATION_BYTES if now_s < self._distrusts_until_s else 0)

    def distrust(self, now_s: float) -> None:
        self._distrusts_until_s = now_s + DISTRUST_S


class Reader:
    """One reader. The sender sets `progress_at_s` when data begins to wait for it, because silence counts from then."""

    def __init__(self, patience: Patience, now_s: float, probation_bytes: int) -> None:
        self.progress_at_s = now_s
        self._patience = patience
        self._taken_bytes = 0
        self._trusted_from_bytes = probation_bytes
        self._was_passed_over = False

    @property
    def is_on_probation(self) -> bool:
        return self._taken_bytes < self._trusted_from_bytes

    def has_stopped(self, now_s: float) -> bool:
        return now_s >= self.progress_at_s + STOPPED_AFTER_S

    def is_awaited(self, now_s: float) -> bool:
        """Return whether the sender waits for this reader, for which it has data."""
        return not (self.is_on_probation or self.has_stopped(now_s))

    def on_taken(self, size_bytes: int, now_s: float) -> None:
        self._taken_bytes += size_bytes
        self.progress_at_s = now_s
        self._was_passed_over = self._was_passed_over and self.is_on_probation

    def on_passed_over(self, now_s: float) -> None:
        """Record that the sender goes on without this reader. Only the first time counts: it may never read again."""
        if not self._was_passed_over:
            self._was_passed_over = True
            if not self.is_on_probation:
                self._trusted_from_bytes = self._taken_bytes + PROBATION_BYTES
            self._patience.distrust(now_s)

    def on_left_behind(self, now_s: float) -> None:
        """Record that the reader has gone while data waited. It may come and go, and never be found to have stopped."""
        if self._taken_bytes < PROBATION_BYTES:
            self._patience.distrust(now_s)
