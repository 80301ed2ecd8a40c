"""The lease under which a node serves reads of its partitions without asking other replicas.

The leader of the meta group grants it with the reply to a heartbeat: for `LEASE_S` after the heartbeat, it gives the
node's leaderships to no other node. See `gimmal.cluster.meta.lease_grants` and `fencing` for its side.

- The node counts from when it *sent* the heartbeat, and only `LEASE_S * (1 - DRIFT_MAX)`, because its clock may be
  slow. The clock must also run while the machine is suspended.
- A grant names a version of the table, and is valid only once the node has that version. With an older one, the node
  may still believe that it leads partitions that have moved.
- Each incarnation starts without a lease.
"""

from math import inf
from typing import Final, NamedTuple

LEASE_S: Final = 1.0
DRIFT_MAX: Final = 0.02
"""The highest assumed error of a clock's rate."""

MARGIN_S: Final = 0.05
"""How much longer than `LEASE_S` the meta group waits, because its clock may be fast."""

# A fast clock shortens the wait of the meta group by about this product. The margin must cover that.
assert MARGIN_S >= DRIFT_MAX * LEASE_S

ANSWERED_WITHIN_S: Final = 0.6
"""A node gets no lease while its heartbeats have had no reply for longer. Two of them may be lost in this time."""

_USABLE_S: Final = LEASE_S * (1 - DRIFT_MAX)
_UNANSWERED_MAX: Final = 64


class _Grant(NamedTuple):
    until: float
    version: int


class Lease:
    """The lease of one incarnation of a node. Times are seconds of the node's own clock."""

    def __init__(self) -> None:
        self._sent_at_by_number: dict[int, float] = {}  # heartbeats without a grant yet, oldest first
        # In the order in which they expire. Several are kept: the newest may name a table that the node does not have
        # yet, and an earlier one is valid in the meantime.
        self.grants: list[_Grant] = []

    def forget(self) -> None:
        """Drop the lease: the node has a new incarnation, or is not registered any more."""
        self._sent_at_by_number.clear()
        self.grants = []

    def on_sent(self, number: int, now: float) -> None:
        """Record that heartbeat `number` is sent now."""
        sent_at = self._sent_at_by_number
        for earlier in [known for known, at in sent_at.items() if now - at > _USABLE_S]:
            del sent_at[earlier]  # a grant for it would have expired
        if len(sent_at) >= _UNANSWERED_MAX:
            del sent_at[next(iter(sent_at))]
        sent_at[number] = now

    def on_granted(self, number: int, version: int) -> None:
        """Add the grant in the reply to heartbeat `number`, made at a version of the table."""
        sent_at = self._sent_at_by_number.pop(number, None)
        if sent_at is None:
            return  # a duplicate, or too late: without the time of its heartbeat, the end of a grant is unknown
        grant = _Grant(sent_at + _USABLE_S, version)
        # Drop grants that do not last longer than this one and do not accept an older table.
        kept = [other for other in self.grants if other.until > grant.until or other.version < grant.version]
        self.grants = sorted((*kept, grant))[-_UNANSWERED_MAX:]

    def valid_until(self, version_applied: int) -> float:
        """Return when the lease expires if the node has applied this version of the table; minus infinity if none."""
        return max((grant.until for grant in self.grants if grant.version <= version_applied), default=-inf)
