"""Compensation for list pops that time out: puts the popped items back, so that they are not lost.

Only the reply to a pop shows which items it has removed. So a pop that times out with an unknown outcome is not given
up. A *compensation* takes over its operation: a call without a caller, which asks for the reply for another
`TIMEOUT_MAX_S`, and then puts the items back. The `FollowUp` of the pop has the commands for both.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gimmal.client.core.calls import UNANSWERED, Call, Calls
from gimmal.errors import ClientClosed
from gimmal.wire import limits


class Compensations:
    """The compensations of one client. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.calls: dict[Call[Any], None] = {}

    def take_over(self, call: Call[Any], now: float) -> Call[Any]:
        """Return the compensation of a call with one write, whose operation keeps its number."""
        assert call.follow_up is not None, "only such a call has a compensation"
        compensation: Call[Any] = Call(((call.parts[0][0], call.follow_up.command),), call.decode)
        compensation.first, compensation.follow_up, compensation.outlasts_interrupts = call.first, call.follow_up, True
        compensation.timeout, compensation.deadline = limits.TIMEOUT_MAX_S, now + limits.TIMEOUT_MAX_S
        compensation.resend_at, compensation.late_count = now, 1
        call.compensation = compensation
        self.calls[compensation] = None
        return compensation

    def follow_up(self) -> Calls:
        """Return the compensations that are done and now have a further command. The caller starts them.

        They remain the same objects, so that a thread that waits for one also waits for its further command.
        """
        again: Calls = []
        for compensation in [one for one in self.calls if one.is_done]:
            del self.calls[compensation]  # first: after an interrupt, no items are put back twice
            command = compensation.follow_up.then(compensation) if compensation.follow_up is not None else None
            if command is not None:
                compensation.parts = ((compensation.parts[0][0], command),)
                compensation.results, compensation.errors, compensation.late_count, compensation.open_count = (
                    [UNANSWERED],
                    None,
                    0,
                    1,
                )
                self.calls[compensation] = None
                again.append(compensation)
        return again


class OpenPops:
    """The pops and moves of one client that may have removed items, and have not ended. `close` waits for them."""

    def __init__(self) -> None:
        self.running: set[object] = set()
        self.is_closing = False

    @contextmanager
    def track(self) -> Iterator[None]:
        """Count a pop within the block.

        Raises:
            ClientClosed: The client begins no more pops.
        """
        token = object()
        try:
            self.running.add(token)  # first: a thread that closes the client sets the flag, and then looks here
            if self.is_closing:
                raise ClientClosed("this client was closed: connect a new one")
            yield
        finally:
            self.running.discard(token)
