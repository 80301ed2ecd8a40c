"""Grants read leases to nodes, once a Raft quorum has confirmed that this node still leads the meta group.

A lease promises that no other node gets the partitions that its holder leads. Only a leader that was still the leader
after the heartbeat arrived can promise that. So a heartbeat waits until a quorum has replied to a Raft round that
started after its arrival, like a read with ReadIndex (Ongaro's thesis, section 6.4).

The next regular round serves all waiting heartbeats. It starts within one Raft heartbeat, and a lease lasts for several
of them, so an earlier round would only cost messages. The caller checks again, when the grant is sent, that the node
has not been fenced since.
"""

from typing import Final, NamedTuple

from gimmal.types import Incarnation
from gimmal.wire import limits

_WAITING_MAX: Final = 2 * limits.NODES_MAX


class PendingHeartbeat(NamedTuple):
    """A heartbeat of `node`, its number, the address for the reply, and the latest round when it arrived."""

    node: Incarnation
    number: int
    address: str
    round: int


class LeaseGrants:
    """The waiting heartbeats, in order of arrival."""

    def __init__(self) -> None:
        self._waiting: list[PendingHeartbeat] = []

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def on_heartbeat(self, waiting: PendingHeartbeat) -> None:
        """Add a heartbeat, which waits for a later round than its own."""
        if len(self._waiting) < _WAITING_MAX:  # a node without a reply sends another heartbeat
            self._waiting.append(waiting)

    def due(self, confirmed_round: int) -> list[PendingHeartbeat]:
        """Remove and return the heartbeats that arrived before the start of the round that a quorum has confirmed."""
        if not self._waiting or self._waiting[0].round >= confirmed_round:
            return []
        due = [waiting for waiting in self._waiting if waiting.round < confirmed_round]
        self._waiting = [waiting for waiting in self._waiting if waiting.round >= confirmed_round]
        return due

    def give_up(self) -> list[PendingHeartbeat]:
        """Remove and return all waiting heartbeats: this node leads no more."""
        waiting, self._waiting = self._waiting, []
        return waiting
