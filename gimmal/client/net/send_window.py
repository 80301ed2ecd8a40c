"""Flow control for requests: limits how many bytes a client has sent to a node that the node has not read yet. No I/O.

libzmq reads from a connection as fast as it can, so TCP does not slow a client down. A node closes a connection that
has too much unread input (`limits.INPUT_BYTES_MAX`). Replies do not show how far the node has read, because some
replies come late, and some belong to an earlier attempt. The client therefore inserts a `Mark` message with its byte
position between its frames, and the node sends the mark back when it reads it.

A returned mark acknowledges all earlier bytes, even if they were lost with a previous connection. If a mark is lost,
the client sends another mark.
"""

import math
from collections import deque
from typing import Final

from gimmal.wire import limits

MARK_EVERY_BYTES: Final = limits.SEND_WINDOW_BYTES // 4
REPEAT_AFTER_S: Final = 0.25
_OPERATION_OVERHEAD_BYTES: Final = 192
"""The bytes that each operation counts in the window in addition to its size. This is more than a refusal takes.

A node may refuse every operation in the window before it sees, from a later request's flow-control token, that the
client reads its replies. These refusals must stay below `limits.UNREAD_REFUSAL_BYTES_MAX`.
"""


class SendWindow:
    """The flow-control window of one socket. Times are monotonic seconds.

    `waiting` has the frames that did not fit into the window, each as (frame, deadline, number of operations).
    """

    __slots__ = ("_acknowledged_bytes", "_last_mark_position", "_last_mark_sent_at", "_sent_bytes", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[tuple[bytes, float, int]] = deque()
        self._sent_bytes = 0
        self._acknowledged_bytes = 0
        self._last_mark_position = 0
        self._last_mark_sent_at = -math.inf

    @property
    def is_full(self) -> bool:
        """Whether the window is used up, so that the next frame has to wait. The last frame may have exceeded it."""
        return self._sent_bytes - self._acknowledged_bytes >= limits.SEND_WINDOW_BYTES

    def on_sent(self, frame: bytes, operation_count: int) -> bool:
        """Count a frame that was sent. Return whether the caller has to send a mark after it."""
        self._sent_bytes += len(frame) + limits.FRAMING_BYTES_MAX + operation_count * _OPERATION_OVERHEAD_BYTES
        return self._sent_bytes - self._last_mark_position >= MARK_EVERY_BYTES

    def is_mark_late(self, now: float) -> bool:
        """Return whether to send another mark, because frames are waiting and the previous mark may have been lost."""
        return bool(self.waiting) and now >= self._last_mark_sent_at + REPEAT_AFTER_S

    def mark(self, now: float) -> int:
        """Record that a mark is being sent, and return its position: the number of bytes sent so far."""
        self._last_mark_position, self._last_mark_sent_at = self._sent_bytes, now
        return self._sent_bytes

    def on_mark_returned(self, position: int) -> None:
        """Record that the node has read all bytes up to `position`. An outdated or invalid position is ignored."""
        if self._acknowledged_bytes < position <= self._last_mark_position:
            self._acknowledged_bytes = position
