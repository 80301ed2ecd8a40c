"""Flow control for requests: limits the bytes that a client has sent to a node and that it has not read. No I/O.

libzmq reads a connection as fast as it can, so TCP does not slow a client down. A node ends a connection that is too
far ahead (`limits.INPUT_BYTES_MAX`). Replies do not show how far the node has read: some come late, and some belong to
an earlier attempt. So the client puts a `Mark` between its frames, and the node returns it.

A returned mark also covers the frames that were lost with an earlier connection. A lost mark is repeated.
"""

import math
from collections import deque
from typing import Final

from gimmal.wire import limits

MARK_EVERY_BYTES: Final = limits.SEND_WINDOW_BYTES // 4
REPEAT_AFTER_S: Final = 0.25
_OPERATION_BYTES: Final = 192
"""What an operation counts besides its size: more than its refusal takes.

A flow-control token waits behind the requests in the window. Their refusals must stay below
`limits.UNREAD_REFUSAL_BYTES_MAX`.
"""


class SendWindow:
    """The window of one socket. `waiting` has the frames that did not fit, with their deadlines and operation counts.

    Times are monotonic seconds.
    """

    __slots__ = ("_marked_at", "_marked_bytes", "_read_bytes", "_sent_bytes", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[tuple[bytes, float, int]] = deque()
        self._sent_bytes = 0
        self._read_bytes = 0
        self._marked_bytes = 0
        self._marked_at = -math.inf

    @property
    def is_full(self) -> bool:
        """Whether the next frame has to wait. The last one may have exceeded the window."""
        return self._sent_bytes - self._read_bytes >= limits.SEND_WINDOW_BYTES

    def on_sent(self, frame: bytes, operation_count: int) -> bool:
        """Count a frame; return whether a mark has to follow it."""
        self._sent_bytes += len(frame) + limits.FRAMING_BYTES_MAX + operation_count * _OPERATION_BYTES
        return self._sent_bytes - self._marked_bytes >= MARK_EVERY_BYTES

    def is_mark_late(self, now: float) -> bool:
        """Return whether to send another mark, because frames wait and the last one may be lost."""
        return bool(self.waiting) and now >= self._marked_at + REPEAT_AFTER_S

    def mark(self, now: float) -> int:
        """Return the position for a mark that is sent now."""
        self._marked_bytes, self._marked_at = self._sent_bytes, now
        return self._sent_bytes

    def on_mark_returned(self, position: int) -> None:
        """Process that the node has read everything before a mark. Ignore a position that was not sent."""
        if self._read_bytes < position <= self._marked_bytes:
            self._read_bytes = position
