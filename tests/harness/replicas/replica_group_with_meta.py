"""Replicas of one partition, as in `replica_group`, with the real state machine of the meta group."""

from collections.abc import Iterator
from typing import Any

from gimmal.cluster.meta import partition_commands, rows
from gimmal.cluster.table import ALIVE, Table
from gimmal.node.data.partition_states import partition_states
from gimmal.replication.alter_partition import AlterPartitionRequest
from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica_manager import LOG_BYTES, ReplicaManager
from gimmal.types import Incarnation
from tests.harness.cluster.meta_states import Meta
from tests.harness.replicas.replica_group import Decision, ReplicaGroup


class ReplicaGroupWithMeta(ReplicaGroup):
    """Nodes with replicas, and a meta group that applies requests at once. `spare` are nodes without a replica.

    `answered` has (leader, ticket, result) in order of completion. `confirmed` and `unconfirmed` have (leader, ticket)
    of the reads that had to verify the leader.
    """

    def __init__(self, *names: str, spare: tuple[str, ...] = (), log_bytes: int = LOG_BYTES) -> None:
        self.answered: list[tuple[str, Any, Any]] = []
        self.confirmed: list[tuple[str, Any]] = []
        self.unconfirmed: list[tuple[str, Any]] = []
        self.has_moved = False
        self._applied_tables: dict[ReplicaManager, Table] = {}
        self.meta = Meta((*names, *spare), (names,))
        self.meta.count_from_zero()
        super().__init__(*names, *spare, log_bytes=log_bytes)
        self._processes = dict.fromkeys((*names, *spare), 1)
        self._last: tuple[Incarnation, AlterPartitionRequest] | None = None
        self._read_table()
        self.replica_manager = {name: self._new(name) for name in (*names, *spare)}
        self.apply_table()

    def _states(self, name: str) -> Iterator[tuple[int, PartitionState | None]]:
        manager, table = self.replica_manager[name], self.meta.table
        before, self._applied_tables[manager] = self._applied_tables.get(manager), table
        return partition_states(table, manager.me, before)

    def _read_table(self) -> None:
        """Update the attributes from the table of the meta group."""
        table = self.meta.table
        self.version = table.version
        self.rows = dict(enumerate(table.partitions))
        self.incarnations = {row.name: Incarnation(row.name, row.incarnation) for row in table.nodes}
        self.fenced = {row.name for row in table.nodes if row.status != ALIVE}

    def _collect(self, name: str) -> None:
        found = self.replica_manager[name].take_committed()
        self.answered += [(name, ticket, result) for _, ticket, _, result in found if ticket is not None]
        confirmed, unconfirmed = self.replica_manager[name].leader_verifier.take()
        self.confirmed += [(name, ticket) for ticket in confirmed]
        self.unconfirmed += [(name, ticket) for ticket in unconfirmed]

    # -- the meta group

    def elect(self, name: str, partition: int = 0) -> None:
        state = self.meta.state
        self.meta.index += 1
        state.write(self.meta.index, partition, rows.transferred(self.meta.row(partition), name))
        state.mark_changed(self.meta.index)
        self._read_table()

    def fence(self, name: str, *, is_restarted: bool = False) -> None:
        self.meta.fence(name)
        self._read_table()

    def unfence(self, name: str) -> None:
        self.meta.unfence(name)
        self._read_table()

    def restart(self, name: str) -> None:
        if name not in self.fenced:
            self.meta.fence(name)
        self._processes[name] += 1
        self.meta.register(name, self._processes[name])
        self._read_table()
        self.replica_manager[name] = self._new(name)

    def decide(self, name: str, *, grants: bool = True) -> Decision | None:
        """Apply the pending request of a node, if any. Without `grants`, the table changes but the request does not."""
        request = self.replica_manager[name].alter_queue.take()
        if request is None:
            return None
        if not grants:
            self.meta.index += 1
            self.meta.state.mark_changed(self.meta.index)
        incarnation = self.replica_manager[name].me
        self._last = incarnation, request
        changes = request.changes if grants else ()
        made = self.meta.do(_code(request), *incarnation, request.number, changes).value
        self._read_table()
        self.decisions.append(Decision(request, self.version, made))
        return self.decisions[-1]

    def decide_again(self) -> None:
        """Apply the last request again, as if its message arrived twice."""
        assert self._last is not None, "nothing was decided"
        incarnation, request = self._last
        self.meta.do(_code(request), *incarnation, request.number, request.changes)
        self._read_table()

    def reassign(self, *names: str) -> bool:
        """Assign the partition to other nodes. Return False if the meta group refuses this."""
        self.has_moved = True
        made = self.meta.do(partition_commands.REASSIGN, ((0, self.meta.row(0).version, names),)).value
        self._read_table()
        return bool(made)


def _code(request: AlterPartitionRequest) -> int:
    return partition_commands.TRANSFER_LEADERSHIP if request.is_transfer else partition_commands.ALTER_ISR
