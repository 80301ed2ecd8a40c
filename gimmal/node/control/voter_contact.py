"""Tracks which voters of the meta group this node can reach, so that health checks can report a lost majority.

The cluster table cannot show that: without a majority, it does not change.

While the meta group has no leader, each voter asks the others for votes, and each node sends its heartbeats to random
voters. So a node then hears from all voters that it can reach. With a leader, it hears from the leader only.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from gimmal.wire import limits

_REACHABLE_FOR_S: Final = 8.0
"""Longer than the longest pause between two campaigns of a voter."""


class _Heard(NamedTuple):
    peer: str
    at_s: float


_NEVER: Final = _Heard("", -math.inf)


class VoterContact:
    """Time and address of the last message of each voter, by voter id. Times are seconds of a monotonic clock."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._heard: dict[str, _Heard] = {}  # the least recent first

    def on_heard(self, voter: str, peer: str, now: float) -> None:
        """Record a message of a voter with this peer address."""
        self._heard.pop(voter, None)
        if len(self._heard) >= limits.VOTERS_MAX:
            del self._heard[next(iter(self._heard))]
        self._heard[voter] = _Heard(peer, now)

    def on_unreachable(self, peer: str) -> None:
        """Record that an address does not accept connections."""
        self._heard = {voter: heard for voter, heard in self._heard.items() if heard.peer != peer}

    def address_of(self, voter: str, since: float) -> str:
        """Return the address of a voter if it has sent a message after that time; else an empty string."""
        heard = self._heard.get(voter, _NEVER)
        return heard.peer if heard.at_s > since else ""

    def addresses(self, since: float) -> list[str]:
        """Return the addresses of all voters that have sent a message after that time."""
        return [heard.peer for heard in self._heard.values() if heard.at_s > since]

    def silence(self, voter: str, now: float) -> float:
        """Return the time since the last message of a voter; infinity without one."""
        return 0.0 if voter == self._me else now - self._heard.get(voter, _NEVER).at_s

    def missing(self, voters: Sequence[str], now: float) -> list[str]:
        """Return those of the voters that this node does not reach."""
        return [voter for voter in voters if self.silence(voter, now) > _REACHABLE_FOR_S]
