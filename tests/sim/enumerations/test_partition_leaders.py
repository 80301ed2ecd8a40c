"""The leaders and in-sync sets of one partition, in every order of a few events.

These are two crashes, one move of replicas, one start without the volume, and one log that goes back. The real commands
of the meta group decide. The model has only acknowledged writes, so a log is just their number.

A second search has clean stops too. With a new disk, it must not only lose nothing, but also continue by itself.
"""

import copy
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import pytest

from gimmal.cluster.meta import command_table, commands, partition_commands, rows
from gimmal.cluster.meta.state import REFUSE, MetaState
from gimmal.cluster.table import ALIVE, COMPLETE, DAMAGED, PartitionRow
from gimmal.types import Command
from gimmal.version import FEATURE_LEVEL
from tests.sim.enumerations.search import explore
from tests.sim.violation import Violation

pytestmark = pytest.mark.slow

_UP, _DOWN, _WITHOUT_VOLUME = "up", "down", "without its volume"


class _Node(NamedTuple):
    process: str
    writes: int  # on its volume
    uuid: bytes  # of the last process that had the volume
    has_stopped: bool = False  # whether that process has stopped cleanly


def _registration(name: str, uuid: bytes, directory: int = 1) -> tuple[object, ...]:
    networks = (("", (f"{name}:7700", f"{name}:7702")),)
    return name, uuid, f"{name}/{directory}", "", 1, f"{name}:7701", networks, True, FEATURE_LEVEL


@dataclass(frozen=True)
class _Partition:
    meta: MetaState
    nodes: dict[str, _Node]
    target: str  # the nodes of a move that has not begun
    is_replicated: bool  # whether the last write has reached two disks
    index: int = 1  # of the last entry of the meta group
    writes: int = 1
    exits_left: int = 2
    may_cut_log: bool = True
    may_miss_volume: bool = True
    may_stop: bool = False
    has_crashed: bool = False

    @property
    def row(self) -> PartitionRow:
        return self.meta.partitions[0]

    def key(self) -> Hashable:
        """Leave out the numbers that only grow. Of the lengths of logs, only their order matters."""
        row, lengths = self.row, sorted({0, self.writes, *(node.writes for node in self.nodes.values())})
        sets = [frozenset(one.name for one in members) for members in (row.in_sync, row.eligible, row.returned)]
        nodes = [(node.process, node.has_stopped, lengths.index(node.writes)) for node in self.nodes.values()]
        return (
            (row.leader, row.replicas, row.adding, row.removing, *sets),
            (self.meta.may_lead(), tuple(one.state for one in self.meta.displaced.get(0, ()))),
            (self.meta.sealed, frozenset(one.name for one in row.returned if one.state == DAMAGED)),
            (*nodes, len(lengths), self.is_replicated),
            (self.target, self.exits_left, self.may_cut_log, self.may_miss_volume, self.has_crashed),
        )

    def successors(self) -> Iterator[tuple[str, "_Partition"]]:
        row = self.row
        if row.leader is None and all(map(self._is_up, self.nodes)):
            raise Violation("a partition has a leader when all its disks are back", str(row))
        are_all_running = all(node.process != _DOWN for node in self.nodes.values())
        if row.leader is None and are_all_running and self.may_cut_log and not self.has_crashed:
            raise Violation("a new disk after clean stops needs no operator", str(row))
        if row.leader is not None and self._is_up(row.leader):
            if self.nodes[row.leader].writes < self.writes:
                raise Violation("a leader has all acknowledged writes", f"{row.leader} leads")
            yield from self._acts_of_leader(row.leader)
        if rows.may_end_wait(row, self.meta.may_lead()):
            yield "the wait for replicas ends", self._after((partition_commands.ELECT_RETURNED, self.index))
        if self.target:
            move = partition_commands.REASSIGN, ((0, row.version, tuple(self.target)),)
            yield f"a move to {self.target} begins", replace(self, target="")._after(move)
        for name in self.nodes:
            yield from self._failures(name) if self.meta.nodes[name].status == ALIVE else self._restarts(name)

    # -- events -----------------------------------------------------------------------------------------------

    def _acts_of_leader(self, leader: str) -> Iterator[tuple[str, "_Partition"]]:
        row = self.row
        in_sync = [member.name for member in row.in_sync]

        def request(code: int, change: object) -> "_Partition":
            return self._after((code, *self._member(leader), self.index, ((0, row.epoch, row.version, change),)))

        if len(in_sync) >= rows.min_in_sync(row) and all(map(self._is_up, in_sync)):
            yield "a write commits", self._after_write(in_sync)
        for name in row.assigned:
            others = tuple(self._member(other) for other in in_sync if other != name)
            if name in in_sync and name != leader:
                if len(others) >= rows.min_in_sync(row):
                    yield f"{name} lags", request(partition_commands.ALTER_ISR, others)
                if leader in row.removing:
                    yield f"{name} gets the leadership", request(partition_commands.TRANSFER_LEADERSHIP, name)
            elif name not in in_sync and self._is_up(name):
                expanded = request(partition_commands.ALTER_ISR, (*others, self._member(name)))
                writes = self.writes if name in expanded.row.assigned else 0
                yield f"{name} catches up", expanded._with(name, self.nodes[name]._replace(writes=writes))

    def _after_write(self, in_sync: list[str]) -> "_Partition":
        if self.is_replicated and len(in_sync) == 1:
            raise Violation("a replicated partition never commits on one disk", f"{in_sync[0]} commits alone")
        written = {name: self.nodes[name]._replace(writes=self.writes + 1) for name in in_sync}
        return replace(self, nodes=self.nodes | written, writes=self.writes + 1, is_replicated=len(in_sync) > 1)

    def _failures(self, name: str) -> Iterator[tuple[str, "_Partition"]]:
        stopped = self._with(name, self.nodes[name]._replace(process=_DOWN))
        if not self._is_up(name):
            yield f"{name} is fenced", stopped._after((commands.FENCE, *self._member(name)))
        elif self.exits_left:
            yield f"{name} crashes", replace(stopped, exits_left=self.exits_left - 1, has_crashed=True)
            if self.may_stop:
                sealed = self._with(name, self.nodes[name]._replace(process=_DOWN, has_stopped=True))
                yield f"{name} stops cleanly", replace(sealed, exits_left=self.exits_left - 1)

    def _restarts(self, name: str) -> Iterator[tuple[str, "_Partition"]]:
        node, uuid = self.nodes[name], self.index.to_bytes(16)
        register = commands.REGISTER_AFTER_STOP if node.has_stopped else commands.REGISTER, _registration(name, uuid)

        def restarted(writes: int) -> "_Partition":
            state = DAMAGED if node.has_stopped and writes < node.writes else COMPLETE
            restored = commands.Restored(starts=((node.uuid, state), (uuid, COMPLETE)), ends=((0, 1, writes),))
            return self._with(name, _Node(_UP, writes, uuid))._after((*register, tuple(restored)))

        yield f"{name} restarts", restarted(node.writes)
        if self.may_cut_log and node.writes and self.is_replicated and len(self.row.replicas) > 1:
            yield f"{name} restarts with a cut log", replace(restarted(0), may_cut_log=False)
        if self.may_miss_volume:
            empty = self._with(name, node._replace(process=_WITHOUT_VOLUME))
            empty = empty._after((commands.REGISTER, _registration(name, uuid, directory=2)))
            yield f"{name} starts without its volume", replace(empty, may_miss_volume=False)

    # -- the state --------------------------------------------------------------------------------------------

    def _is_up(self, name: str) -> bool:
        return self.nodes[name].process == _UP

    def _member(self, name: str) -> tuple[str, int]:
        return name, self.meta.nodes[name].incarnation

    def _with(self, name: str, node: _Node) -> "_Partition":
        return replace(self, nodes=self.nodes | {name: node})

    def _after(self, command: Command) -> "_Partition":
        """Apply a command to a copy of the meta group. A node deletes a replica that is no longer assigned to it."""
        meta = copy.copy(self.meta)  # its containers have immutable items, and a deep copy would take most of the time
        vars(meta).update({name: part.copy() for name, part in vars(meta).items() if isinstance(part, dict | list)})
        result = command_table.COMMANDS[command[0]].handler(meta, self.index + 1, command)
        assert result.outcome == command_table.Outcome.DONE, (command, result)
        assigned = meta.partitions[0].assigned
        nodes = {name: node if name in assigned else node._replace(writes=0) for name, node in self.nodes.items()}
        return replace(self, meta=meta, nodes=nodes, index=self.index + 1)


def _first_state(replicas: str, target: str) -> _Partition:
    nodes = {name: _Node(_UP, int(name in replicas), 16 * name.encode()) for name in sorted({*replicas, *target})}
    registrations = tuple(_registration(name, node.uuid) for name, node in nodes.items())
    meta = MetaState()
    commands.apply(meta, 1, (commands.BOOTSTRAP, bytes(16), 3, REFUSE, registrations, (tuple(range(len(replicas))),)))
    return _Partition(meta, nodes, target, is_replicated=len(replicas) > 1)


@pytest.mark.parametrize(
    ("replicas", "target"), [("abc", ""), ("a", "abc"), ("ab", "abc"), ("abc", "ab"), ("abc", "bcd")]
)
def test_no_order_of_events_loses_a_write(replicas: str, target: str) -> None:
    assert explore(_first_state(replicas, target)) > 1


@pytest.mark.parametrize(("replicas", "exits"), [("ab", 3), ("abc", 2)])
def test_no_order_of_clean_stops_and_a_new_disk_loses_a_write(replicas: str, exits: int) -> None:
    assert explore(replace(_first_state(replicas, ""), may_stop=True, exits_left=exits)) > 1
