"""Tells a client which of its pending operations this node is still working on, so that it resends only the others.

An operation is *in progress* while it waits for a commit, waits in the `Purgatory` (the queues of delayed operations),
or waits for the participants of its transaction. An operation that arrived over another connection than the inquiry
counts as missing, because its reply would go to that other connection.

It is always safe to report an operation as missing, because the client then sends it again, and it still takes effect
only once. The node makes use of this in two cases:

- Waiting consume requests and watches are reported as missing without a lookup. The resent request simply replaces the
  waiting request.
- If a partition accepts no writes, all its operations are reported as missing. The resent operation then gets a refusal
  that tells the client the reason.

The client's side is `gimmal.client.core.inquiries`.
"""

from collections import OrderedDict
from typing import Final, TypeAlias

from gimmal.node.data.reads import WaitingRead
from gimmal.node.leader.leadership import Leadership, WriteTicket
from gimmal.node.transactions.coordinator import Coordinator
from gimmal.replication.replica import Replica

_OperationId: TypeAlias = tuple[bytes, int]
"""Identifies an operation: (the client's connection, the number of the operation)."""


class _LogIndex:
    """An index of the client operations that wait for uncommitted entries of one partition, in one leader epoch.

    The index is updated only when a client asks, so it adds no cost to ordinary writes. Each log entry is read only
    once, however many clients ask.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica: Final = replica
        self.leader_state: Final = replica.leader_state
        self._last_indexed_seq = 0  # the last entry that was read
        self._seq_by_operation: OrderedDict[_OperationId, int] = OrderedDict()  # by rising sequence number

    @property
    def is_outdated(self) -> bool:
        """Whether the index can be dropped, because all its entries have committed or the leader epoch has ended."""
        return self.replica.leader_state is not self.leader_state or self._last_indexed_seq <= self.replica.commit

    def has(self, operation_id: _OperationId) -> bool:
        """Update the index, and return whether an operation waits for the commit of a log entry."""
        replica, seq_by_operation = self.replica, self._seq_by_operation
        while seq_by_operation and next(iter(seq_by_operation.values())) <= replica.commit:
            seq_by_operation.popitem(last=False)
        for seq in range(max(self._last_indexed_seq, replica.commit) + 1, replica.log.last + 1):
            ticket = replica.ticket_of(seq)
            if isinstance(ticket, WriteTicket | WaitingRead):
                seq_by_operation[ticket.caller.peer, ticket.number] = seq
                seq_by_operation.move_to_end((ticket.caller.peer, ticket.number))
        self._last_indexed_seq = replica.log.last
        return operation_id in seq_by_operation


class OperationsInProgress:
    """Looks up whether this node has received an operation, and has not replied to it yet."""

    def __init__(self, leadership: Leadership, coordinator: Coordinator) -> None:
        self.index_by_partition: Final[dict[int, _LogIndex]] = {}  # empty unless clients have asked lately
        self._leadership = leadership
        self._coordinator = coordinator

    def has(self, peer: bytes, number: int, partition: int) -> bool:
        """Return whether an operation of a connection is in progress."""
        leadership = self._leadership
        replica = leadership.replica_manager.replicas.get(partition)
        if replica is None or not leadership.may_write(replica):
            return False
        if leadership.purgatory.has(peer, number) or (peer, number) in self._coordinator.delayed_replies:
            return True
        index = self.index_by_partition.get(partition)
        if index is None or index.leader_state is not replica.leader_state:
            index = self.index_by_partition[partition] = _LogIndex(replica)
        return index.has((peer, number))

    def drop_outdated(self) -> None:
        """Drop the indexes whose entries have all committed, or whose leader epoch has ended."""
        for partition in [partition for partition, index in self.index_by_partition.items() if index.is_outdated]:
            del self.index_by_partition[partition]
