"""Flow control for requests: keeps a client from sending faster than a node reads. No I/O.

libzmq reads from a connection as fast as it can, so TCP does not slow a client down. A node closes a connection that
has too much unread input (`limits.INPUT_BYTES_MAX`). So the client has to know how far the node has read. Replies do
not show that, because some replies come late, and some belong to an earlier attempt.

The client therefore inserts `Mark` messages between its frames. A mark contains the number of bytes that the client has
sent so far, and the node sends the mark back as soon as it has read the mark. The client stops sending while too many
bytes are unconfirmed. That limit is the *window* (`limits.SEND_WINDOW_BYTES`).

A returned mark confirms all bytes before it, including bytes that were lost with a previous connection. If a mark is
lost, the client sends another mark.
"""

import math
from collections import deque
from typing import Final

from gimmal.wire import limits

MARK_EVERY_BYTES: Final = limits.SEND_WINDOW_BYTES // 4
REPEAT_AFTER_S: Final = 0.25
_OPERATION_OVERHEAD_BYTES: Final = 192
"""The bytes that flow control adds to the size of each operation, so that fewer operations fit into the window.

The purpose is to limit the total size of *refusals*, the replies with which a node declines operations. A node closes
the connection if its refusals exceed `limits.UNREAD_REFUSAL_BYTES_MAX` before a later request has proved that the
client reads its replies. In the worst case, the node refuses all operations in the window. The overhead is larger than
one refusal, so the refusals for a full window are always smaller than the window itself.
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
        """Whether the node has so many bytes left to read that the next frame has to wait.

        A frame is sent whenever the window is not full, so the last frame may exceed the window.
        """
        return self._sent_bytes - self._acknowledged_bytes >= limits.SEND_WINDOW_BYTES

    def on_sent(self, frame: bytes, operation_count: int) -> bool:
        """Count a frame that was sent, and return whether to send a `Mark` now.

        The node sends each `Mark` back to the client, which shows how far the node has read.
        """
        self._sent_bytes += len(frame) + limits.FRAMING_BYTES_MAX + operation_count * _OPERATION_OVERHEAD_BYTES
        return self._sent_bytes - self._last_mark_position >= MARK_EVERY_BYTES

    def is_mark_late(self, now: float) -> bool:
        """Return whether to send another `Mark` message, because frames are waiting and the last `Mark` may be lost."""
        return bool(self.waiting) and now >= self._last_mark_sent_at + REPEAT_AFTER_S

    def mark(self, now: float) -> int:
        """Record that a `Mark` message is being sent, and return its position: the number of bytes sent so far."""
        self._last_mark_position, self._last_mark_sent_at = self._sent_bytes, now
        return self._sent_bytes

    def on_mark_returned(self, position: int) -> None:
        """Record that the node has read all bytes up to `position`. An outdated or invalid position is ignored."""
        if self._acknowledged_bytes < position <= self._last_mark_position:
            self._acknowledged_bytes = position
