"""Finds the address at which a node reaches another one."""

from gimmal.cluster.membership import Membership
from gimmal.cluster.table_sync import TableSync
from gimmal.node.control.lifecycle import NodeLifecycle
from gimmal.node.control.meta_member import MetaMember, node_name
from gimmal.wire.peer_messages import PeerMessage


class PeerAddresses:
    """Peer addresses as one node knows them. An empty string stands for an unknown address.

    The control plane sets `table_sync` and `membership` when it replaces its own.

    The table is the first source. It can be older than the messages of voters, and it lacks nodes that have not
    registered yet; for those, `VoterSearch` and gossip are used.
    """

    def __init__(self, lifecycle: NodeLifecycle, meta: MetaMember, table_sync: TableSync) -> None:
        self.table_sync = table_sync
        self.membership: Membership | None = None
        self._me = lifecycle.me
        self._meta_client = lifecycle.meta_client
        self._meta = meta
        self._voter_search = lifecycle.voter_search

    def of_node(self, name: str) -> str:
        """Return the address of a node."""
        if name == self._me.name:
            return self._me.peer
        table = self.table_sync.table
        row = table.node(name) if table is not None else None
        if row is not None:
            return row.peer
        return (self.membership.peer_of(name) or "") if self.membership is not None else ""

    def of_voter(self, voter: str) -> str:
        """Return the address of a voter; if it is unknown, that of the node whose name the voter has."""
        known = self._voter_search.address_of(voter) or self._meta.group.address_of(voter)
        if known:
            return known
        name = node_name(voter)
        row = self.table_sync.node(name)
        if row is not None and row.voter == voter != self._me.voter:
            return row.peer  # also if that voter has taken this node's name: an election may need the votes of both
        return self.of_node(name)

    def of_meta_leader(self, now: float) -> str:
        """Return the address of the meta group's leader, from this node's Raft member or a recent reply of it."""
        if self._meta.is_leader:
            return self._me.peer  # the log may contain the address of an earlier incarnation
        address = self.of_voter(self._meta.leader) or self._meta_client.leader(now)
        return "" if address == self._me.peer else address  # else a deposed leader would name itself

    def of_sender(self, message: PeerMessage) -> str:
        """Return the address of a message's sender; if it has another incarnation than in the table, of the leader."""
        row = self.table_sync.node(message.sender)
        is_current = row is None or row.incarnation == message.source
        return (self.of_node(message.sender) if is_current else "") or self._meta_client.believed
