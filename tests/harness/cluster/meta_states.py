"""States of the meta group with nodes a, b, c ..., and shorthands for its commands."""

from collections.abc import Sequence
from typing import Any

from gimmal import version
from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.meta.command_table import Result
from gimmal.cluster.meta.commands import Registration
from gimmal.cluster.meta.group import GENESIS_INDEX, genesis
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.raft import Configuration, Snapshot
from gimmal.cluster.table import COMPLETE, REBALANCE_NONE, Addresses, PartitionRow, ReturnedReplica, Table
from gimmal.types import Incarnation

CLUSTER = bytes(range(16))


def registration(name: str, process: int = 1, **changes: Any) -> Registration:
    """Return the registration of the nth process of a node. Its addresses contain its name."""
    networks = (("default", Addresses(f"{name}:7700", f"{name}:7702")),)
    node = Registration(
        name, name.encode().ljust(15, b"-") + bytes([process]), f"{name}/{process}", "", 1, f"{name}:7701", networks
    )
    return node._replace(max_level=version.FEATURE_LEVEL)._replace(**changes)


def genesis_without_moves(configuration: Configuration, bootstrap: tuple[Any, ...]) -> Snapshot:
    """Return the initial snapshot of a cluster whose replicas stay where they are."""
    origin = genesis(configuration, bootstrap)
    state = MetaState.from_wire(origin.state)
    commands.apply(state, GENESIS_INDEX, (partition_commands.SET_REBALANCING, REBALANCE_NONE))
    return origin._replace(state=state.to_wire())


class Meta:
    """A `MetaState` and the index of its last entry."""

    def __init__(
        self, names: Sequence[str] = "abc", holders: Sequence[Sequence[str]] = ("abc", "bca"), on_loss: str = "refuse"
    ) -> None:
        self.state = MetaState()
        self.index = 0
        members = tuple(tuple(registration(name)) for name in names)
        rows = tuple(tuple(names.index(name) for name in row) for row in holders)
        assert self.do(commands.BOOTSTRAP, CLUSTER, len(holders[0]), on_loss, members, rows).outcome == 0

    def count_from_zero(self) -> None:
        """Remove the first number of the cluster, so that no log of a partition begins with SKIP_NUMBERS."""
        self.state.first_number, self.state._table = 0, None

    def do(self, *command: Any) -> Result:
        """Apply a command as the next log entry."""
        self.index += 1
        before = self.state.table
        result = commands.apply(self.state, self.index, command)
        check_monotonic(before, self.state.table)
        return result

    def fence(self, *names: str) -> Result:
        """Fence one node, or several that have failed together."""
        return self.do(commands.FENCE, *(field for name in names for field in (name, self.incarnation(name))))

    def unfence(self, name: str) -> Result:
        return self.do(commands.UNFENCE, name, self.incarnation(name))

    def register(self, name: str, process: int = 1, **changes: Any) -> Result:
        return self.do(commands.REGISTER, tuple(registration(name, process, **changes)))

    def restart(self, name: str, *ends: tuple[int, int], state: int = COMPLETE) -> Result:
        """Register the next process of a fenced node, which has restored replicas with these ends from its disk."""
        row = self.table.node(name)
        assert row is not None
        restored = ((row.uuid, state),), tuple((partition, *end) for partition, end in enumerate(ends)), 0
        return self.do(commands.REGISTER, tuple(registration(name, row.uuid[-1] + 1)), restored)

    def recover(self, version: int | None = None) -> Result:
        """Accept the loss in all partitions without a leader, as if their replicas had equal ends."""
        choices = tuple((number, row.assigned) for number, row in enumerate(self.table.partitions) if not row.eligible)
        return self.do(partition_commands.RECOVER, self.table.version if version is None else version, choices)

    def alter(self, partition: int, members: str, number: int = 1, **changes: Any) -> Result:
        """Request an ISR of these members as the leader of a partition."""
        row = self.row(partition)
        assert row.leader is not None
        in_sync = tuple((name, self.incarnation(name)) for name in members)
        change = (partition, row.epoch, row.version, in_sync)
        return self.do(
            partition_commands.ALTER_ISR,
            changes.get("leader", row.leader),
            changes.get("incarnation", self.incarnation(row.leader)),
            number,
            changes.get("rows", (change,)),
        )

    def transfer_leadership(self, partition: int, target: str, number: int = 1, **changes: Any) -> Result:
        """Request another leader as the leader of a partition."""
        row = self.row(partition)
        assert row.leader is not None
        leader = changes.get("leader", row.leader)
        change = (partition, row.epoch, row.version, target)
        incarnation = changes.get("incarnation", self.incarnation(leader))
        return self.do(
            partition_commands.TRANSFER_LEADERSHIP, leader, incarnation, number, changes.get("rows", (change,))
        )

    @property
    def table(self) -> Table:
        table = self.state.table
        assert table is not None
        return table

    def row(self, partition: int) -> PartitionRow:
        return self.table.partitions[partition]

    def incarnation(self, name: str) -> int:
        row = self.table.node(name)
        assert row is not None
        return row.incarnation

    def shown(self, partition: int) -> str:
        """Return a row as text: leader and epoch, ISR, ELR, and the returned replicas if there are any."""
        row = self.row(partition)
        text = f"{row.leader or 'none'}/{row.epoch} isr {names_of(row.in_sync)} elr {names_of(row.eligible)}"
        return f"{text} returned {names_of(row.returned)}" if row.returned else text


def names_of(members: Sequence[Incarnation | ReturnedReplica]) -> str:
    return "".join(member.name for member in members) or "-"


def check_monotonic(before: Table | None, after: Table | None) -> None:
    """Check that versions, epochs and incarnations never decrease, and that each changed row has a new version."""
    if before is None or after is None or before is after:
        return
    assert after.version > before.version
    for old, new in zip(before.partitions, after.partitions, strict=True):
        assert new.epoch >= old.epoch
        if new.leader != old.leader:
            assert new.epoch > old.epoch
        assert new.reset_epoch >= old.reset_epoch
        same = old._replace(changed_at=0) == new._replace(changed_at=0)
        assert new.version == old.version + (not same)
        assert new.changed_at == (old.changed_at if same else after.version)
    for node in before.nodes:
        later = after.node(node.name)
        if after.removed_at <= before.version:
            assert later is not None
        assert later is None or later.incarnation >= node.incarnation
