"""Closes write sessions: those without an entry for ten minutes, and the oldest ones of a client that has too many.

CLOSE_SESSION names the session's highest operation number, and does nothing if the session was used since. Clients
retry an operation for at most one minute, so differences between the clocks of two leaders do no harm.

A partition has at most `limits.SESSIONS_MAX` sessions, and a new one then replaces the longest idle one. Without a
quota, one client could replace the sessions of all others. A client is one connection. It needs one session in each
partition.
"""

from collections import Counter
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


class SessionQuota:
    """The sessions of each client. `led` maps each partition that this node leads to its sessions."""

    def __init__(self, led: Mapping[int, Sessions]) -> None:
        self._led = led
        self._opening: Counter[tuple[int, bytes]] = Counter()  # uncommitted OPEN_SESSIONs, by (partition, client)
        self._owners: dict[int, dict[int, bytes]] = {}  # by partition and session, the oldest session first

    def may_open(self, partition: int, peer: bytes) -> bool:
        """Return whether a client may open a session now, and count it as being opened."""
        excess = max(0, len(self._sessions_of(partition, peer)) - limits.SESSIONS_PER_CLIENT_MAX)
        if self._opening[partition, peer] + excess >= limits.SESSIONS_PER_CLIENT_MAX:
            return False
        self._opening[partition, peer] += 1
        return True

    def on_opened(self, partition: int, peer: bytes, session: int) -> Iterator[tuple[int, Command]]:
        """Yield (partition, CLOSE_SESSION command) for the oldest sessions of a client above its quota."""
        self._opening[partition, peer] -= 1
        if self._opening[partition, peer] <= 0:
            del self._opening[partition, peer]
        self._owners.setdefault(partition, {})[session] = peer
        windows = self._led[partition].write_sessions
        for oldest in self._sessions_of(partition, peer)[: -limits.SESSIONS_PER_CLIENT_MAX]:
            yield partition, (CLOSE_SESSION, oldest, windows[oldest].highest)

    def _sessions_of(self, partition: int, peer: bytes) -> list[int]:
        """Return the open sessions of a client, and drop closed ones of all clients."""
        windows, owners = self._led[partition].write_sessions, self._owners.get(partition, {})
        for closed in [session for session in owners if session not in windows]:
            del owners[closed]
        return [session for session, owner in owners.items() if owner == peer]

    def on_not_led(self, partition: int) -> None:
        """Drop the owners of a partition that this node does not lead any more."""
        self._owners.pop(partition, None)
        for peer in [peer for number, peer in self._opening if number == partition]:
            del self._opening[partition, peer]
