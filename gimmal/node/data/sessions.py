"""Closes the write sessions that have had no entry for ten minutes.

CLOSE_SESSION names the session's highest operation number, and does nothing if the session was used since. Clients
retry an operation for at most one minute, so differences between the clocks of two leaders do no harm.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from gimmal.store.sessions import CLOSE_SESSION, Sessions
from gimmal.types import Command
from gimmal.wire import limits

CHECK_INTERVAL_MS: Final = 10_000


class IdleSessions:
    """Proposes CLOSE_SESSION. `led` maps each partition that this node leads to its sessions."""

    def __init__(self, led: Mapping[int, Sessions]) -> None:
        self._led = led
        self._check_at_ms = 0

    def is_due(self, now_ms: int) -> bool:
        """Return whether the last check was 10 s ago, or the clock was set back."""
        return now_ms >= self._check_at_ms or self._check_at_ms - now_ms > CHECK_INTERVAL_MS

    def due(self, now_ms: int) -> Iterator[tuple[int, Command]]:
        """Yield (partition, CLOSE_SESSION command) for idle sessions."""
        self._check_at_ms = now_ms + CHECK_INTERVAL_MS
        for partition, sessions in self._led.items():
            for session, number in sessions.idle_since(now_ms - limits.SESSION_IDLE_MS_MAX):
                yield partition, (CLOSE_SESSION, session, number)
