"""A meta group whose rebalancer's commands are applied at once, and nodes that copy replicas at once."""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

from gimmal.cluster.meta import partition_commands
from gimmal.cluster.meta.fencing import Fencing
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.meta.rebalancer import Rebalancer
from gimmal.cluster.table import ALIVE
from gimmal.hashing import Assignment, Member, plan
from gimmal.wire.peer_messages import BLANK, SizeReport
from tests.harness.cluster.meta_states import Meta

PARAMETERS = AutopilotParameters()
_HEARTBEAT_AGE_S = 0.05


class RebalancedCluster(Meta):
    """Partitions with the planned replicas. `slow` has the nodes whose new replicas do not catch up."""

    def __init__(self, names: Sequence[str] = "abc", partitions: int = 16, factor: int = 3, on_loss: str = "") -> None:
        planned = plan([Member(name) for name in names], partitions, factor)
        super().__init__(names, planned.replicas, on_loss or "refuse")
        if self.table.replication_factor != factor:
            self.do(partition_commands.SET_REPLICATION_FACTOR, factor)
        self.now = 100.0
        self.slow: Collection[str] = ()
        self.replicas_max: dict[str, int] = {}
        self.limits = 0, 0  # keys and bytes, of each node
        self.kept: dict[int, int] = {}  # by partition: as many keys as bytes
        self.unreported: Collection[str] = ()  # nodes whose reports are lost
        self.silent: Collection[str] = ()  # nodes that send no heartbeats
        self.moved = 0
        self.lines: list[str] = []
        self._fenced_since: dict[str, float] = {}
        self.elect()

    def elect(self) -> None:
        """Start the rebalancer anew, as a new leader of the meta group does."""
        self._fenced_since.clear()
        self.fencing = Fencing(PARAMETERS)
        self.rebalancer = Rebalancer(PARAMETERS, self._fenced_since, self.fencing.heard_at)
        self.rebalancer.start(self.now)

    def wait(self, seconds: float) -> int:
        """Advance the time; return the number of REASSIGN commands."""
        count = 0
        end = self.now + seconds
        while self.now < end:
            if self.rebalancer.next_deadline() > self.now:  # else it works in steps
                self.now += 0.1
            count += self._tick()
        return count

    def skip(self, seconds: float) -> None:
        """Advance the time without ticks in between."""
        self._tick()
        self.now += seconds

    def _tick(self) -> bool:
        for node in self.table.nodes:
            if node.name not in self.silent:
                self.fencing.on_heartbeat(node.name, node.incarnation, self.now - _HEARTBEAT_AGE_S)
            if node.status == ALIVE:
                self._fenced_since.pop(node.name, None)
                self._report(node.name)
            else:
                self._fenced_since.setdefault(node.name, self.now)
        command = self.rebalancer.due_command(self.table, self.replicas_max, self.now)
        if command is not None:
            before = self.table.partitions
            assert self.do(*command).value == len(command[1]), "the meta group refused a proposed row"
            self.moved += sum(
                len({*row.adding} - {*old.assigned}) for old, row in zip(before, self.table.partitions, strict=True)
            )
            self.rebalancer.on_decided(command)
        for partition, target in self.rebalancer.due_transfers(self.table, self.replicas_max, self.now):
            self.transfer_leadership(partition, target, number=self.index)
        self.lines += [text for _, text in self.rebalancer.take_lines()]
        self.catch_up()
        return command is not None

    def _report(self, name: str) -> None:
        if name not in self.unreported:
            sizes = tuple((partition, size, size) for partition, size in self.kept.items())
            self.rebalancer.sizes.on_report(name, SizeReport(*BLANK, *self.limits, sizes), self.table)

    def catch_up(self) -> None:
        """Let all live replicas join their ISR, except those on slow nodes."""
        alive = {node.name for node in self.table.nodes if node.status == ALIVE}
        for number, row in enumerate(self.table.partitions):
            in_sync = {member.name for member in row.in_sync}
            ready = [name for name in row.assigned if name in in_sync or (name in alive and name not in self.slow)]
            if row.leader is not None and len(ready) > len(in_sync):
                self.alter(number, "".join(ready), number=self.index)

    def join(self, name: str, **changes: Any) -> None:
        assert self.register(name, **changes).outcome == 0

    def held(self) -> dict[str, int]:
        """Return the number of replicas of each node after the reassignments in progress."""
        return dict(sorted(Counter(name for row in self.table.partitions for name in row.target).items()))

    def led(self) -> dict[str, int]:
        return dict(sorted(Counter(row.leader or "" for row in self.table.partitions).items()))

    def moving(self) -> int:
        return sum(row.is_moving for row in self.table.partitions)

    def assignment(self) -> Assignment:
        """Return the replicas after the reassignments in progress, the leader first if it stays."""
        return Assignment(
            tuple(tuple(sorted(row.target, key=lambda name: name != row.leader)) for row in self.table.partitions)
        )
