"""The voters that a node has heard from. The cluster table cannot say it: without a majority, it does not change.

While the meta group has no leader, each voter asks the others for votes, and each node sends its heartbeats to random
voters. So a node then hears from all voters that it can reach. With a leader, it hears from the leader only.
"""

import math
from collections.abc import Sequence
from typing import Final

from gimmal.wire import limits

_REACHABLE_FOR_S: Final = 8.0
"""Longer than the longest pause between two campaigns of a voter."""


class VoterContact:
    """The time of the last message of each voter, by voter id. Times are seconds of a monotonic clock."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._heard_at_s: dict[str, float] = {}  # the least recent first

    def on_heard(self, voter: str, now: float) -> None:
        """Record a message of a voter."""
        self._heard_at_s.pop(voter, None)
        if len(self._heard_at_s) >= limits.VOTERS_MAX:
            del self._heard_at_s[next(iter(self._heard_at_s))]
        self._heard_at_s[voter] = now

    def on_unreachable(self, voter: str) -> None:
        """Record that the address of a voter does not accept connections."""
        self._heard_at_s.pop(voter, None)

    def silence(self, voter: str, now: float) -> float:
        """Return the time since the last message of a voter; infinity without one."""
        return 0.0 if voter == self._me else now - self._heard_at_s.get(voter, -math.inf)

    def missing(self, voters: Sequence[str], now: float) -> list[str]:
        """Return those of the voters that this node does not reach."""
        return [voter for voter in voters if self.silence(voter, now) > _REACHABLE_FOR_S]
