"""The suspicion timeout: how long a suspected node has to prove that it is alive ("LHA-Suspicion" in Lifeguard).

An *accuser* is a node whose own probe of the member has failed. With one accuser the member has much time, because the
accuser itself may be slow. Each further member whose own probe fails shortens it, on a logarithmic scale.

Before the end, the member is pinged several times with the accusation, one interval apart. After the last ping there is
always an interval for the reply. So one lost refutation costs a few pings, and not a false death.

Nodes that know of the suspicion only from gossip wait longer than the accusers, which will tell them if the member is
dead. So only the few accusers, and not every node, can declare a live member dead because they have missed its
refutation.
"""

from math import inf, log
from typing import NamedTuple


class Terms(NamedTuple):
    """The timing of suspicions, for a cluster of a certain size.

    - `min_s`, `max_s`: the duration with `confirmations` further accusers, and with none.
    - `accuser_pings`: pings of an accuser before the end. `observer_pings`: pings of other nodes, after that time.
    - `interval_s`: the time between two pings, and after the last one.
    """

    min_s: float
    max_s: float
    confirmations: int
    accuser_pings: int
    observer_pings: int
    interval_s: float


def timeout_s(confirmed: int, terms: Terms) -> float:
    """Return the duration of a suspicion with `confirmed` accusers beyond the first."""
    if confirmed >= terms.confirmations:
        return terms.min_s
    return terms.max_s - (terms.max_s - terms.min_s) * log(confirmed + 1) / log(terms.confirmations + 1)


class Suspicion:
    """The suspicion of one member. `accusers` is never empty and has no duplicates.

    `is_own`: a probe of this node has failed. `due_at`: when to ping the member next, or to declare it dead.
    """

    __slots__ = ("_began_at", "_is_own", "_pinged_at", "_pings_left", "_terms", "accusers", "due_at")

    def __init__(self, accuser: str, terms: Terms, now: float, *, is_own: bool) -> None:
        self.accusers: tuple[str, ...] = (accuser,)
        self.due_at = now
        self._terms = terms
        self._is_own = is_own
        self._began_at = now
        self._pinged_at = -inf
        self._pings_left = terms.accuser_pings if is_own else terms.observer_pings
        self._schedule()

    def confirm(self, accuser: str, now: float, *, is_own: bool) -> bool:
        """Add an accuser; return False if it is known, or if there are enough."""
        if accuser in self.accusers or self.has_enough_accusers():
            return False
        self.accusers += (accuser,)
        if is_own:
            self._is_own = True
            self._pings_left = min(self._pings_left, self._terms.accuser_pings)
        self._schedule()
        self.due_at = max(self.due_at, now)
        return True

    def has_enough_accusers(self) -> bool:
        """Return whether the suspicion has its shortest duration, and records no further accuser."""
        return len(self.accusers) > self._terms.confirmations

    def has_expired(self, now: float) -> bool:
        """Return whether the member is to be declared dead."""
        return not self._pings_left and now >= self.due_at

    def on_pinged(self, now: float) -> None:
        """Record a ping of the member."""
        self._pinged_at = now
        self._pings_left = max(0, self._pings_left - 1)
        self._schedule()

    def postpone(self, seconds: float) -> None:
        """Extend the suspicion by a time in which this node was paused."""
        self._began_at += seconds
        self._pinged_at += seconds
        self._schedule()

    def _schedule(self) -> None:
        terms = self._terms
        ends_at = self._began_at + timeout_s(len(self.accusers) - 1, terms)
        if not self._is_own:
            ends_at += terms.observer_pings * terms.interval_s
        # The remaining pings lead up to the end. If a confirmation has moved the end closer, they still keep their
        # interval, and the suspicion lasts longer.
        self.due_at = max(ends_at - self._pings_left * terms.interval_s, self._pinged_at + terms.interval_s)
