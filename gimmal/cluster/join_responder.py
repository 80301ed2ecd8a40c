"""Replies of a cluster member to nodes that are not members.

- **Hello** of a new node: the reply is ClusterInfo, with the cluster id and peer addresses. If the node belongs to the
  bootstrap of this cluster, the reply is the Genesis, which it may have missed, as long as this member has it.
- **Invitations**: the leader of the meta group sends ClusterInfo to fenced nodes every `_INVITE_EVERY_S`, so that a
  node that has restarted without seeds finds its cluster. It also invites removed voters that request votes.
- Nodes of other clusters also get ClusterInfo. Each address gets at most one per `_INFO_EVERY_S`.
"""

from math import inf
from typing import TYPE_CHECKING, Any, Final

from gimmal.cluster.meta.commands import Registration, read_registration
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import FENCED, Table
from gimmal.errors import RemoteProtocolError
from gimmal.wire import limits
from gimmal.wire.peer_messages import BLANK, ClusterInfo, Genesis, Hello, PeerMessage

if TYPE_CHECKING:
    from gimmal.cluster.raft import Snapshot

_INVITE_EVERY_S: Final = 2.0
_INFO_EVERY_S: Final = 1.0
_GENESIS_EVERY_S: Final = 0.2
_PEERS_MAX: Final = 8


class JoinResponder:
    """Replies for one cluster. `origin` is the initial snapshot of the cluster, if this node still has it."""

    def __init__(self, cluster: bytes, origin: "Snapshot | None") -> None:
        self._cluster = cluster
        self._origin = origin
        table = MetaState.from_wire(origin.state).table if origin is not None else None
        self._founders = {row.name: row for row in table.nodes} if table is not None else {}
        self._sent_at: dict[str, float] = {}
        self._invite_at = inf
        self._outbox: list[tuple[str, PeerMessage]] = []

    def announce(self, table: Table, me: str) -> None:
        """Send the Genesis to every other node of a new cluster."""
        for row in table.nodes:
            if row.name != me:
                self._outbox.append((row.peer, self._genesis()))

    def on_hello(self, message: Hello, table: Table | None, leader: str, now: float) -> None:
        """Reply to a new node.

        Raises:
            RemoteProtocolError: the message has a malformed registration.
        """
        node = introduced(message)
        row = self._founders.get(node.name)
        if row is not None and row.voter == node.voter and self._may_send(node.peer, _GENESIS_EVERY_S, now):
            self._outbox.append((node.peer, self._genesis()))
        else:
            self.tell(node.peer, table, leader, now)

    def tell(self, address: str, table: Table | None, leader: str, now: float) -> None:
        """Send the cluster id, the leader of the meta group and some members to an address."""
        if self._may_send(address, _INFO_EVERY_S, now):
            self._outbox.append((address, ClusterInfo(*BLANK, leader, _peers(table))))

    def _may_send(self, address: str, pause_s: float, now: float) -> bool:
        """Return whether the last message to an address is at least `pause_s` old; if so, count a new one."""
        if not address or now - self._sent_at.get(address, -inf) < pause_s:
            return False
        if len(self._sent_at) >= limits.NODES_MAX:
            self._sent_at.clear()
        self._sent_at[address] = now
        return True

    def start_inviting(self, now: float) -> None:
        """Start to invite fenced nodes: this node has become the leader of the meta group."""
        self._invite_at = now + _INVITE_EVERY_S

    def stop_inviting(self) -> None:
        """Stop inviting: another node leads the meta group."""
        self._invite_at = inf

    def next_deadline(self) -> float:
        """Return when to call `tick` next."""
        return self._invite_at

    def tick(self, table: Table | None, leader: str, now: float) -> None:
        """Invite the fenced nodes if it is time."""
        if self._invite_at > now:
            return
        self._invite_at = now + _INVITE_EVERY_S
        for row in table.nodes if table is not None else ():
            if row.status == FENCED:
                self.tell(row.peer, table, leader, now)

    def drain(self) -> list[tuple[str, PeerMessage]]:
        """Return and clear the (peer address, message) pairs to send."""
        outbox, self._outbox = self._outbox, []
        return outbox

    def _genesis(self) -> Genesis:
        assert self._origin is not None
        configuration: Any = tuple(self._origin.configuration)
        return Genesis(*BLANK, self._cluster, configuration, self._origin.state)


def introduced(message: Hello) -> Registration:
    """Return the registration of the sender of a Hello.

    Raises:
        RemoteProtocolError: the registration is malformed.
    """
    try:
        return read_registration(message.profile)
    except (ValueError, TypeError) as reason:
        raise RemoteProtocolError(f"malformed registration in a Hello of {message.sender}: {reason}") from None


def _peers(table: Table | None) -> tuple[str, ...]:
    """Return up to `_PEERS_MAX` peer addresses, those of voters first."""
    if table is None:
        return ()
    rows = sorted(table.nodes, key=lambda row: (row.voter not in table.voters, row.status, row.name))
    return tuple(row.peer for row in rows[:_PEERS_MAX])
