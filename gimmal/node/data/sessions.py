"""Gives new write sessions their id, and closes those that have had no entry for ten minutes.

CLOSE_SESSION names the session's highest operation number, and does nothing if the session was used since. Clients
retry an operation for at most one minute, so differences between the clocks of two leaders do no harm.
"""

from typing import TYPE_CHECKING, Final

from gimmal.node.leader.component import Component, Write
from gimmal.node.leader.leadership import Leadership
from gimmal.store.sessions import CLOSE_SESSION, OPEN_SESSION
from gimmal.wire import limits

if TYPE_CHECKING:
    from random import Random

CHECK_INTERVAL_MS: Final = 10_000


class SessionKeeper(Component):
    """Completes OPEN_SESSION, and proposes CLOSE_SESSION. That is never urgent, so it asks for no turn of its own."""

    def __init__(self, leadership: Leadership, rng: "Random") -> None:
        super().__init__(leadership)
        self.prepares = [OPEN_SESSION]
        self._rng = rng
        self._check_at_ms = 0

    def prepare(self, write: Write) -> bool:
        """Add the id of the session. The leader draws it, because all replicas must get the same one."""
        write.command = OPEN_SESSION, self._rng.getrandbits(62) or 1
        return True

    def tick(self) -> None:
        """Look for idle sessions if the last check was 10 s ago, or the clock was set back."""
        leadership = self.leadership
        now_ms = leadership.now.unix_ms
        if now_ms < self._check_at_ms <= now_ms + CHECK_INTERVAL_MS:
            return
        self._check_at_ms = now_ms + CHECK_INTERVAL_MS
        for partition, replica in leadership.served.items():
            if leadership.may_write(replica):  # else the next check would log all of them again
                for session, number in replica.engine.sessions.idle_since(now_ms - limits.SESSION_IDLE_MS_MAX):
                    leadership.propose(partition, (CLOSE_SESSION, session, number))
