"""Checks of the partition rows after each command of the meta group.

- "a valid row": `adding` and `replicas` are disjoint, `removing` are replicas, members of ISR and ELR have a replica,
  and the leader is in the ISR.
- "ELR emptied": the ELR is empty if the ISR has its minimal size.
- "no replica lost by a reassignment": only ALTER_ISR, FENCE and REGISTER remove members from the ISR. A reassignment
  keeps as many as were in sync, or all that it wants, and never stops writes.
- "one replica an epoch": in one leader epoch, no node gets a replica that it had before.
- "epochs": the epoch rises with each change of leader, for a replica that returns, and after 8 removed replicas.
"""

from typing import Any

from gimmal.cluster.meta import command_table, commands, partition_commands
from gimmal.cluster.meta.rows import min_in_sync
from gimmal.cluster.table import PartitionRow, Table
from gimmal.types import Incarnation
from tests.sim.violation import require

_DEPARTED_MAX = 8


class RowChecks:
    """The checks of all partitions. It remembers which nodes have left each row in its present epoch."""

    def __init__(self, partitions: int) -> None:
        self._departed: list[dict[str, None]] = [{} for _ in range(partitions)]

    def check(self, before: Table, after: Table, command: tuple[Any, ...]) -> None:
        """Compare the rows before and after a command."""
        for partition, (old, new) in enumerate(zip(before.partitions, after.partitions, strict=True)):
            if new != old:
                text = f"{command_table.COMMANDS[command[0]].name} changed partition {partition} from {old} to {new}"
                _check_valid(new, text)
                _check_in_sync(old, new, _removed(old, partition, command), text)
                self._check_epoch(partition, old, new, text)

    def _check_epoch(self, partition: int, old: PartitionRow, new: PartitionRow, text: str) -> None:
        departed = self._departed[partition]
        returning = [name for name in new.assigned if name in departed and name not in old.assigned]
        departed |= dict.fromkeys(name for name in old.assigned if name not in new.assigned)
        if new.epoch > old.epoch:
            is_needed = new.leader != old.leader or bool(returning) or len(departed) > _DEPARTED_MAX
            require(is_needed or old.is_lost, "epochs", f"for no reason, {text}")
            departed.clear()
        else:
            check_returning(returning, text)


def check_returning(names: list[str], text: str) -> None:
    """Check that no node returns in the epoch in which it has lost its replica. A mutant disables this check."""
    require(not names, "one replica an epoch", f"{names} returned when {text}")


def _removed(old: PartitionRow, partition: int, command: tuple[Any, ...]) -> list[Incarnation]:
    """Return the members of the ISR that a command removes by itself."""
    if command[0] == partition_commands.ALTER_ISR:
        *_, changes = command
        requested = [
            Incarnation(*member) for number, *_, in_sync in changes if number == partition for member in in_sync
        ]
        return [member for member in old.in_sync if member not in requested]
    if command[0] in (commands.FENCE, commands.REGISTER):
        code, *arguments = command
        names = arguments[::2] if code == commands.FENCE else arguments[0][:1]
        return [member for member in old.in_sync if member.name in names]
    return []


def _check_valid(row: PartitionRow, text: str) -> None:
    names = [member.name for member in (*row.in_sync, *row.eligible)]
    is_valid = (
        len(dict.fromkeys(row.assigned)) == len(row.assigned)
        and all(name in row.replicas for name in row.removing)
        and all(name in row.assigned for name in names)
        and len(dict.fromkeys(names)) == len(names)
        and (row.leader is None or row.leader in [member.name for member in row.in_sync])
    )
    require(is_valid, "a valid row", text)
    require(not row.eligible or len(row.in_sync) < min_in_sync(row), "ELR emptied", text)


def _check_in_sync(old: PartitionRow, new: PartitionRow, removed: list[Incarnation], text: str) -> None:
    kept = [member for member in old.in_sync if member not in removed]
    kept_replicas = [member for member in kept if member.name in old.replicas]
    is_kept = len(new.in_sync) >= min(len(new.replicas), len(kept_replicas))
    is_writable = len(new.in_sync) >= min_in_sync(new) or len(kept) < min_in_sync(old)
    require(is_kept and is_writable, "no replica lost by a reassignment", text)
