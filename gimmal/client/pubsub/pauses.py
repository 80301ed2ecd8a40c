"""Decides when a client stops reading from its nodes, so that the application can catch up with a burst. No I/O.

While an inbox is more than half full, further messages wait at the nodes instead of being dropped. That delays all
subscriptions of the client, and is in vain if the inbox's reader is stuck. So each pause has a limit, and each recent
pause that has reached its limit halves that of the next one. Any number of stuck readers thus cause less than twice
`PAUSE_MAX_S` of pauses within `_REMEMBER_S`. A pause for a lossless inbox continues while its reader takes messages,
so that the nodes slow its publishers down. If the client has other subscriptions, the reader must also keep a pace:
behind the buffers of a slower one, their messages would wait for hours.

A channel's former leader cannot wait: it may be about to exit, and the messages of the new one pile up behind its last
ones. So the client takes its backlog at once, and the inboxes `stretch`.
"""

from collections import deque
from typing import Final

from gimmal.client.pubsub.inbox import Inbox

PAUSE_MAX_S: Final = 0.5
_REMEMBER_S: Final = 10.0


class Pauses:
    """The pauses of one client. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.deadlines: dict[Inbox, float] = {}  # until when each inbox may pause the client
        self._expired_at: deque[float] = deque()

    def on_half_full(self, inbox: Inbox, now: float) -> None:
        while self._expired_at and self._expired_at[0] + _REMEMBER_S <= now:
            self._expired_at.popleft()
        self.deadlines[inbox] = now + PAUSE_MAX_S * 0.5 ** len(self._expired_at)

    def forget(self, ended: object) -> None:
        self.deadlines = {inbox: until for inbox, until in self.deadlines.items() if inbox is not ended}

    def stretch(self) -> bool:
        """Make room in the inboxes that cause the pause. Return whether that has ended it."""
        for inbox in self.deadlines:
            inbox.stretch()
        return not any(inbox.is_half_full for inbox in self.deadlines)

    def is_paused(self, now: float, *, is_shared: bool = False) -> bool:
        """Return whether the client has to pause. It `is_shared` if it has several subscriptions."""
        unread = {inbox: until for inbox, until in self.deadlines.items() if inbox}
        for inbox, until in unread.items():
            if until <= now and inbox.was_read():
                unread[inbox] = now + PAUSE_MAX_S
        self.deadlines = {inbox: until for inbox, until in unread.items() if now < until}
        if len(self.deadlines) < len(unread):
            self._expired_at.append(now)
        return any(inbox.is_half_full and (inbox.keeps_pace(now) or not is_shared) for inbox in self.deadlines)
