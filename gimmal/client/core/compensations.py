"""Puts back the items of a list pop that has timed out, so that they are not lost.

Only the reply to a pop shows which items the pop has removed. If the pop was applied but its reply is late, the caller
gets a timeout error, and nobody would ever receive these items.

The client therefore starts a background call, which is called a *compensation*. The compensation first asks for the
reply to the pop, and keeps trying for up to `TIMEOUT_MAX_S`. Then it pushes the popped items back to the list. The
`FollowUp` of the pop provides the commands for both steps.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gimmal.client.core.calls import UNANSWERED, Call, Calls
from gimmal.errors import ClientClosed
from gimmal.wire import limits


class Compensations:
    """The compensations that are in progress in one client. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.calls: dict[Call[Any], None] = {}

    def take_over(self, call: Call[Any], now: float) -> Call[Any]:
        """Create and return the compensation for a single write that has timed out.

        The compensation takes over the operation number of the write.
        """
        assert call.follow_up is not None, "only such a call has a compensation"
        compensation: Call[Any] = Call(((call.parts[0][0], call.follow_up.command),), call.decode)
        compensation.first, compensation.follow_up, compensation.survives_interrupts = call.first, call.follow_up, True
        compensation.timeout, compensation.deadline = limits.TIMEOUT_MAX_S, now + limits.TIMEOUT_MAX_S
        compensation.resend_at, compensation.late_count = now, 1
        call.compensation = compensation
        self.calls[compensation] = None
        return compensation

    def follow_up(self) -> Calls:
        """Give each finished compensation its next command, if any. Return the compensations to start again.

        The same `Call` object is reused, so a thread that waits for a compensation also waits for its next command.
        """
        again: Calls = []
        for compensation in [one for one in self.calls if one.is_done]:
            del self.calls[compensation]  # removed first, so that an interrupt cannot push items back twice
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
    """Tracks the list pops and moves that are in progress, so that `close` can wait for them and lose no items."""

    def __init__(self) -> None:
        self.running: set[object] = set()
        self.is_closing = False

    @contextmanager
    def track(self) -> Iterator[None]:
        """Register a pop as in progress for the duration of the `with` block.

        Raises:
            ClientClosed: the client is closing, and starts no more pops.
        """
        token = object()
        try:
            # Added before the flag is tested, because a closing thread sets the flag and then reads `running`.
            self.running.add(token)
            if self.is_closing:
                raise ClientClosed("this client was closed: connect a new one")
            yield
        finally:
            self.running.discard(token)
