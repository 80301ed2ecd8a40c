"""Tells a client which of its unanswered operations this node is still working on, so that it repeats only the others.

An operation is *in progress* while it waits for a commit, in the `Purgatory`, or for the participants of its
transaction. It must also have come over the connection that asks, because its reply will go there.

It is always safe to call an operation missing: the client then sends it again, and it takes effect once. So waits
that a repetition merely replaces, such as those of consume requests and watches, are not looked up. Nor is anything in
progress in a partition that accepts no writes, because the repetition gets a refusal that tells the client why.

The other side is `gimmal.client.core.inquiries`.
"""

from collections import OrderedDict
from typing import Final, TypeAlias

from gimmal.node.data.reads import WaitingRead
from gimmal.node.leader.leadership import Leadership, WriteTicket
from gimmal.node.transactions.coordinator import Coordinator
from gimmal.replication.replica import Replica

_Key: TypeAlias = tuple[bytes, int]
"""The connection and the number of an operation."""


class _LogIndex:
    """The operations that wait for the uncommitted entries of one leader in one epoch.

    It is brought up to date by inquiries, so a write that nobody asks about costs nothing. Each entry is read once,
    so a busy node does not get busier with the number of clients that ask.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica: Final = replica
        self.leader_state: Final = replica.leader_state
        self._last = 0  # the last entry that was read
        self._seq_by_key: OrderedDict[_Key, int] = OrderedDict()  # by rising sequence number

    @property
    def is_outdated(self) -> bool:
        """Whether all entries that it knows have committed, or were left to another leader."""
        return self.replica.leader_state is not self.leader_state or self._last <= self.replica.commit

    def has(self, key: _Key) -> bool:
        """Return whether an operation waits for a commit."""
        replica, seq_by_key = self.replica, self._seq_by_key
        while seq_by_key and next(iter(seq_by_key.values())) <= replica.commit:
            seq_by_key.popitem(last=False)
        for seq in range(max(self._last, replica.commit) + 1, replica.log.last + 1):
            ticket = replica.ticket_of(seq)
            if isinstance(ticket, WriteTicket | WaitingRead):
                seq_by_key[ticket.caller.peer, ticket.number] = seq
                seq_by_key.move_to_end((ticket.caller.peer, ticket.number))
        self._last = replica.log.last
        return key in seq_by_key


class OperationsInProgress:
    """Finds the operations that one incarnation has received and not answered."""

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
        """Free the indexes that have no further use."""
        for partition in [partition for partition, index in self.index_by_partition.items() if index.is_outdated]:
            del self.index_by_partition[partition]
