"""Keeps the cluster healthy, on the leader of the meta group only, like the autopilot of Consul and Nomad.

It proposes which nodes are fenced (`fencing`) or removed, which nodes vote (`voters`), which replicas and leaderships
move (`rebalancer`), and when partitions continue after a restart. The meta group decides: a command takes effect
when its log entry is applied, and its handler checks the state again. The autopilot does not consider load.

A node is removed from the table if it is fenced and has neither replicas nor a vote:

- after `forget_after_s`, unless the cluster needs it to keep three voters;
- if an operator has given it weight 0: when its process has ended, or after `remove_after_s`.

A removed node may return: it registers as a new node.

After all replicas of a partition have failed, those that return wait for the others, which may have more writes. If
more than half of the replicas are back, the wait ends after `return_within_s`.

A cluster that an old release has stored below `OLDEST_LEVEL` gets that level as soon as all its nodes support it.
"""

from gimmal.cluster.meta import commands, partition_commands, rows
from gimmal.cluster.meta.fencing import Fencing, FencingInput, Suspicions
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.meta.rebalancer import Rebalancer
from gimmal.cluster.meta.voters import Voters, voters_wanted
from gimmal.cluster.raft import Configuration
from gimmal.cluster.table import ALIVE, FENCED, NodeRow, Table
from gimmal.version import OLDEST_LEVEL


class ReturnedElections:
    """Decides when partitions continue without replicas that have not returned. Active while this node leads."""

    def __init__(self, parameters: AutopilotParameters) -> None:
        self._parameters = parameters
        self._idle_version = 0  # of the last table without waiting partitions
        self._waiting_since: dict[int, float] = {}  # by the version of the table that has written the waiting rows

    def start(self) -> None:
        """Start after an election."""
        self._idle_version, self._waiting_since = 0, {}

    def due_commands(self, table: Table, now: float) -> list[tuple[object, ...]]:
        """Return the ELECT_RETURNED command if it has to be proposed now."""
        if table.version == self._idle_version:
            return []
        may_lead = frozenset(row.name for row in table.nodes if row.status == ALIVE)
        versions = [row.changed_at for row in table.partitions if rows.may_end_wait(row, may_lead)]
        if not versions:
            self._idle_version = table.version
        waiting = {version: self._waiting_since.get(version, now) for version in versions}
        due = [version for version, since in waiting.items() if now - since >= self._parameters.return_within_s]
        self._waiting_since = {version: since for version, since in waiting.items() if version not in due}
        return [(partition_commands.ELECT_RETURNED, max(due))] if due else []


__all__ = ["Autopilot", "AutopilotParameters", "FencingInput", "Suspicions", "voters_wanted"]


class Autopilot:
    """Active between `start` and `stop`, that is, while this node leads the meta group. Times are seconds.

    The caller passes observations to `fencing` and `rebalancer`, and asks each part for its own proposals.
    """

    def __init__(self, parameters: AutopilotParameters) -> None:
        self._parameters = parameters
        self.fencing = Fencing(parameters)
        self.elections = ReturnedElections(parameters)
        self.voters = Voters(parameters, self.fencing.fenced_since)
        self.rebalancer = Rebalancer(parameters, self.fencing.fenced_since, self.fencing.heard_at)

    def start(self, now: float) -> None:
        """Start after an election. Earlier observations do not count."""
        self.fencing.start(now)
        self.elections.start()
        self.voters.start()
        self.rebalancer.start(now)

    def stop(self) -> None:
        """Stop: another node leads the meta group."""
        self.fencing.stop()
        self.rebalancer.stop()

    def on_decided(self, command: tuple[object, ...]) -> None:
        """Record that a proposed command has been applied, or has failed."""
        self.fencing.on_decided(command)
        self.rebalancer.on_decided(command)

    def next_deadline(self) -> float:
        """Return when to ask for proposals next."""
        return min(self.fencing.next_deadline(), self.rebalancer.next_deadline())

    def level_commands(self, view: FencingInput) -> list[tuple[object, ...]]:
        """Return the ENABLE_LEVEL command if it has to be proposed now."""
        table = view.table
        is_due = table.level < OLDEST_LEVEL and all(row.max_level >= OLDEST_LEVEL for row in table.nodes)
        return [(commands.ENABLE_LEVEL, OLDEST_LEVEL)] if is_due and view.is_settled else []

    def removal_commands(
        self, view: FencingInput, configuration: Configuration, now: float
    ) -> list[tuple[object, ...]]:
        """Return the REMOVE_NODE commands to propose now."""
        if not view.is_settled:  # an earlier proposal may be in progress
            return []
        live = sum(row.status == ALIVE and row.effective_weight > 0 for row in view.table.nodes)
        lacks_voters = live < 3 and len(configuration.voters) > 1

        def is_due(row: NodeRow) -> bool:
            if row.status != FENCED or row.voter in configuration.members:
                return False
            fenced_for_s = now - self.fencing.fenced_since.get(row.name, now)
            if row.effective_weight:
                return fenced_for_s >= self._parameters.forget_after_s and not lacks_voters
            return self.fencing.has_ended(row) or fenced_for_s >= self._parameters.remove_after_s

        return [
            (commands.REMOVE_NODE, row.name, row.incarnation)
            for row in view.table.nodes
            if is_due(row) and not any(row.name in partition.assigned for partition in view.table.partitions)
        ]
