"""Replicas of one partition with the real state machine of the meta group, on nodes that store them.

group.kill("a", "b")      end processes; the meta group fences them together
group.start("a")          start the next process with the replica on its disk, and register it
group.converge()          run until the leader has the in-sync set that it wants
"""

from collections.abc import Iterator

from gimmal.node.data.partition_states import unassigned_states
from gimmal.replication.disk_stream import DiskStream
from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica_manager import ReplicaManager
from tests.harness.replicas.replica_group_with_meta import ReplicaGroupWithMeta
from tests.harness.replicas.stored_log import StoredLog


class StoredReplicaGroup(ReplicaGroupWithMeta):
    """`disks` has the log of each node. A write is stored at once."""

    def __init__(self, *names: str, spare: tuple[str, ...] = ()) -> None:
        self.disks = {name: StoredLog() for name in (*names, *spare)}
        super().__init__(*names, spare=spare)

    def _new(self, name: str) -> ReplicaManager:
        manager = super()._new(name)
        manager.disk = DiskStream(self.disks[name].start())
        return manager

    def _states(self, name: str) -> Iterator[tuple[int, PartitionState | None]]:
        yield from super()._states(name)
        manager = self.replica_manager[name]
        for partition, state in unassigned_states(self.meta.table, manager.me, manager.untrusted()):
            manager.keep_unassigned(partition, state, self.instant())

    def flush(self) -> None:
        for name, manager in self.replica_manager.items():
            write = manager.take_write(self.now, is_sent=True)
            if write is not None:
                self.disks[name].write(write)
                manager.on_written(self.disks[name].confirm(), self.instant())
                self._collect(name)
        super().flush()

    def kill(self, *names: str) -> None:
        for name in names:
            del self.replica_manager[name]
        self.cuts.update(names)
        self.meta.fence(*names)
        self._read_table()
        self.apply_table()

    def start(self, *names: str) -> None:
        for name in names:
            self.meta.restart(name, *[(epoch, last) for _, epoch, last in self.disks[name].ends()])
            self._read_table()
            self.cuts.discard(name)
            self.replica_manager[name] = self._new(name)
        self.apply_table()

    def command(self, *command: object) -> None:
        """Apply a command of the meta group, and give all nodes the table."""
        self.meta.do(*command)
        self._read_table()
        self.apply_table()

    def converge(self) -> None:
        for _ in range(5):
            self.run(0.5)
            for name in self.replica_manager:
                decision = self.decide(name)
                self.apply_table()
                if decision is not None:
                    self.reply(name, decision)
