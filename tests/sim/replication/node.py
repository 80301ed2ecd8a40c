"""A node of the replication simulator: the replicas of one process, its table, and its request to the meta group."""

from random import Random

from gimmal.cluster.table import Table
from gimmal.node.data.partition_states import partition_states, unassigned_states
from gimmal.replication.alter_partition import AlterPartitionRequest as IsrRequest
from gimmal.replication.disk_stream import DiskStream
from gimmal.replication.replica_manager import AbandonedProposals, ReplicaManager
from gimmal.types import Incarnation, Instant
from tests.harness.replicas.stored_log import StoredLog
from tests.sim.replication.request_hooks import Memory


class Node:
    """One process. `seen` are the checked commit indexes; `memory` is used only by mutants.

    `log` is the log on its disk; None if it does not store its replicas.
    """

    def __init__(
        self, me: Incarnation, process_number: int, log_bytes: int, skew_ms: int, log: StoredLog | None
    ) -> None:
        self.me = me
        self.process_number = process_number
        self.is_up = True
        self.table: Table | None = None
        self.replica_manager = ReplicaManager(me, log_bytes)
        self.log = log
        if log is not None:
            self.replica_manager.disk = DiskStream(log.start())
        self.pending_request: IsrRequest | None = None
        self._is_confirmed = True
        self.seen: dict[int, int] = {}
        self.memory: Memory = {}
        self._skew_ms = skew_ms

    @property
    def is_restoring(self) -> bool:
        """Whether the replicas that it has stored are not open yet, because it does not know the table."""
        return self.log is not None and self.table is None

    def at(self, now_s: float) -> Instant:
        """Return the readings of the node's clocks."""
        return Instant(now_s, 1_000_000 + int(now_s * 1000) + self._skew_ms)

    def apply_table(self, table: Table, now: Instant) -> list[AbandonedProposals]:
        """Apply a newer table, as the data plane does. Return the proposals of lost leaderships."""
        before, self.table = self.table, table
        abandoned = []
        for partition, view in partition_states(table, self.me, before):
            if view is None:
                abandoned += self.replica_manager.unassign(partition, now)
            else:
                abandoned += self.replica_manager.apply_state(partition, view, now)
        for partition, view in unassigned_states(table, self.me, self.replica_manager.untrusted()):
            self.replica_manager.keep_unassigned(partition, view, now)
        self.replica_manager.on_table(table.version, now)
        return abandoned

    def store(self, now: Instant, rng: Random, confirm_rate: float, *, is_sent: bool) -> bool:
        """Write the messages for the disk. Return whether it has confirmed writes that cause another turn."""
        write = self.replica_manager.take_write(now.seconds, is_sent=is_sent) if self.log is not None else None
        if self.log is None or (write is None and self._is_confirmed):
            return False
        if write is not None:
            self.log.write(write)
        self._is_confirmed = rng.random() < confirm_rate
        return self._is_confirmed and self.replica_manager.on_written(self.log.confirm(), now)
