"""All safety checks, as the world calls them: incremental after each turn, and complete at the end.

After a turn, only the host of that turn is checked, and only its changes.
"""

from collections import Counter
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final

from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.commands import REGISTERING
from gimmal.cluster.meta.partition_commands import ALTER_ISR
from gimmal.cluster.table import Table
from gimmal.wire import peer_messages
from gimmal.wire.peer_messages import Genesis, MetaReply, MetaRequest
from tests.sim.cluster.checks.lease_checks import LeaseChecks
from tests.sim.cluster.checks.raft_checks import RaftChecks
from tests.sim.cluster.checks.replica_checks import ReplicaChecks
from tests.sim.cluster.checks.table_checks import TableChecks
from tests.sim.cluster.host import HOME
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from gimmal.wire.peer_messages import PeerMessage
    from tests.sim.cluster.host import Host

_NOT_ABOUT_REPLICAS: Final[frozenset[type]] = frozenset(
    [
        *(
            peer_messages.Ping,
            peer_messages.PingRequest,
            peer_messages.Ack,
            peer_messages.Nack,
            peer_messages.Gossip,
            peer_messages.ViewDigest,
            peer_messages.View,
        ),
        *(
            peer_messages.VoteRequest,
            peer_messages.Vote,
            peer_messages.AppendEntries,
            peer_messages.AppendReply,
            peer_messages.Heartbeat,
            peer_messages.HeartbeatReply,
        ),
        *(
            peer_messages.FetchRows,
            peer_messages.Hello,
            peer_messages.ClusterInfo,
            peer_messages.SizeReport,
            peer_messages.LatencyReport,
        ),
    ]
)
"""Messages that never change a replica. A turn with only these, and no new table, needs no check of replicas."""


def _may_change_replicas(got: "Sequence[object]", sent: "Sequence[tuple[str, object]]") -> bool:
    for item in got:
        if type(item) not in _NOT_ABOUT_REPLICAS:
            return True
    return any(type(message) not in _NOT_ABOUT_REPLICAS for _, message in sent) if sent else False


class Checks:
    """The checks that the world calls. `counts` are counters of observed events."""

    def __init__(self, counts: Counter[str]) -> None:
        self.counts = counts
        self.is_suspended = False
        self.raft = RaftChecks(counts)
        self.leases = LeaseChecks(counts)
        self.tables = TableChecks(counts)
        self.replicas = ReplicaChecks(counts)
        self.tables.on_newest = self._on_newest
        self.on_table: Callable[[Table], None] = lambda table: None  # receives each newest table of the cluster
        self._registering: dict[int, None] = {}  # request numbers; they start at random and increase
        self.isr_requests: dict[tuple[Any, ...], None] = {}  # the ALTER_ISR commands that nodes have sent
        self._bootstraps: dict[bytes, None] = {}
        self._host_by_voter: dict[str, Host] = {}
        self._founders: dict[bytes, tuple[str, ...]] = {}  # the first voters and learners of each cluster
        self.observers: dict[type[PeerMessage], Any] = {  # by type of outgoing message; other types are not checked
            **self.raft.observers,
            MetaRequest: self._on_request,
            MetaReply: self._on_reply,
            Genesis: self._on_genesis,
        }

    def suspend(self) -> None:
        """Stop all checks, because a fault has happened against which Raft does not protect."""
        self.is_suspended = True
        self.observers = {}

    def on_start(self, host: "Host") -> None:
        """Check a process that has read its journal."""
        self._host_by_voter[host.voter] = host
        self.on_turn(host)

    def has_split_bootstrap(self) -> bool:
        """Return whether, with the help of an impostor, two separate groups of `--expect` machines formed clusters.

        No protocol can prevent that, because each group has to assume that it is the only one.
        """
        groups = [{self._host_by_voter[voter] for voter in voters} for voters in self._founders.values()]
        complete = [group for group in groups if 1 < max(host.settings.expect for host in group) <= len(group)]
        return any(
            first.isdisjoint(second) and any(host.is_impostor for host in first | second)
            for first, second in combinations(complete, 2)
        )

    def collect_counters(self, host: "Host") -> None:
        """Collect the counters of a process."""
        if host.inspector is not None:
            for name, number in host.inspector.counters().items():
                self.counts[name] += number

    def on_turn(self, host: "Host", got: "Sequence[object]" = (), sent: "Sequence[tuple[str, object]]" = ()) -> None:
        """Check a host after its turn, in which it received and sent messages."""
        inspector = host.inspector
        assert inspector is not None
        if self.is_suspended:
            host.identity, host.table = inspector.identity(), inspector.table()
            return
        if inspector.voter != host.voter:
            raise Violation("voter identity is stable", f"{host.voter} is now {inspector.voter}")
        identity = inspector.identity()
        if identity is not host.identity and identity != host.identity:
            if identity.cluster and inspector.voters() and identity.cluster not in self._founders:
                self._founders[identity.cluster] = (*inspector.voters(), *inspector.learners())
                if (first := inspector.table()) is not None:
                    self.tables.on_created(host, first)
            self.tables.on_identity(host, identity)
        table = inspector.table()
        is_new_table = table is not host.table
        if is_new_table:
            self.tables.on_table(host, table)
        newest = self.tables.newest_of(identity.cluster)
        if table is not newest:
            self.leases.on_turn(host, newest)
        state = inspector.raft()
        if state is not host.raft and state != host.raft:
            self.raft.on_state(host, state)
        # After a restart, any message that brings the time of the cluster may open the replicas.
        if host.group == HOME and (is_new_table or not host.replicas or _may_change_replicas(got, sent)):
            self.replicas.on_turn(host)

    def check_all_logs(self, hosts: "list[Host]") -> None:
        """Compare all entries of the logs of the meta group."""
        if not self.is_suspended:
            self.raft.check_all_logs(hosts)

    def _on_newest(self, earlier: Table, later: Table) -> None:
        self.leases.on_newest(later)
        if later.cluster == self.tables.cluster_by_group.get(HOME):
            self.replicas.on_table(earlier, later)
            self.on_table(later)

    def on_leaving(self, host: "Host", message: "PeerMessage") -> None:
        """Check an outgoing message of an observed type."""
        self.observers[type(message)](host, message)

    def _on_request(self, host: "Host", message: MetaRequest) -> None:
        if message.command[0] in REGISTERING:
            self._registering[message.number] = None
        elif message.command[0] == ALTER_ISR and host.group == HOME:
            self.isr_requests[message.command] = None

    def _on_reply(self, host: "Host", message: MetaReply) -> None:
        if message.outcome == Outcome.REFUSED and message.number in self._registering:
            self.counts["registrations_refused"] += 1

    def _on_genesis(self, host: "Host", message: Genesis) -> None:
        if message.attempt not in self._bootstraps:
            self._bootstraps[message.attempt] = None
            self.counts["bootstraps"] += 1
