"""The changes of voters in all clusters of up to six nodes, with two joins, drains or failures between any steps.

The real planner decides. The model has no messages: a running voter replies at once, and has all entries.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, Self

import pytest

from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.meta.voters import Voters, voters_wanted
from gimmal.cluster.raft import Configuration
from gimmal.cluster.table import ALIVE, FENCED, NodeRow, Table
from gimmal.version import FEATURE_LEVEL
from tests.sim.enumerations.search import explore
from tests.sim.violation import require
from tests.slow import slow_after

_NAMES: Final = "abcdef"
_NOW: Final = 10_000.0
_STEPS_MAX: Final = 20
_PARAMETERS: Final = AutopilotParameters()

_WELL, _SILENT, _EMPTY = "well", "silent", "back without its disk"
_JUST_FENCED, _REPLACEABLE, _LONG_FENCED = "fenced", "fenced for a while", "fenced for long"
_FENCED_FOR_S: Final = {
    _JUST_FENCED: 0.0,
    _REPLACEABLE: _PARAMETERS.replace_after_s,
    _LONG_FENCED: _PARAMETERS.forget_after_s,
}
_COURSE_OF_FAILURE: Final = {
    _SILENT: (_JUST_FENCED,),
    _JUST_FENCED: (_REPLACEABLE, _WELL, _EMPTY),
    _REPLACEABLE: (_LONG_FENCED, _WELL, _EMPTY),
}


class _Node(NamedTuple):
    name: str
    health: str = _WELL
    is_drained: bool = False
    zone: str = ""

    @property
    def voter(self) -> str:
        return f"{self.name}/2" if self.health == _EMPTY else self.name

    def row(self) -> NodeRow:
        status = FENCED if self.health in _FENCED_FOR_S else ALIVE
        row = NodeRow(
            self.name, 1, b"", self.voter, zone=self.zone, weight=1, status=status, peer="", networks=(), changed_at=1
        )
        return row._replace(assigned_weight=0) if self.is_drained else row


def _node(number: int, zones: str) -> _Node:
    return _Node(_NAMES[number], zone=zones[number : number + 1])


def _tolerance(configuration: Configuration, running: set[str]) -> int:
    """Return how many more voters may fail. It is negative without a majority."""
    return min(len(running.intersection(voters)) - len(voters) // 2 - 1 for voters in configuration.electorates)


@dataclass(frozen=True)
class _Group:
    nodes: tuple[_Node, ...]
    configuration: Configuration
    events_left: int = 2
    zones: str = ""  # of all nodes that may join, in the order of their names

    def key(self) -> Self:
        return self

    def successors(self) -> Iterator[tuple[str, Self]]:
        running = {node.voter for node in self.nodes if node.health in (_WELL, _EMPTY)}
        if _tolerance(self.configuration, running) < 0:
            return
        steps = self._planned_steps(running)
        self._check(steps, running)
        if len(steps) > 1:
            yield "the leader takes a step", replace(self, configuration=steps[1])
        for node in self.nodes:
            for health in _COURSE_OF_FAILURE.get(node.health, ()):
                yield f"{node.name} is {health}", self._with(node._replace(health=health))
        if self.events_left:
            yield from replace(self, events_left=self.events_left - 1)._new_events()

    def _new_events(self) -> Iterator[tuple[str, Self]]:
        if len(self.nodes) < len(_NAMES):
            yield "a node joins", replace(self, nodes=(*self.nodes, _node(len(self.nodes), self.zones)))
        for node in self.nodes:
            if node.health == _WELL:
                yield f"{node.name} fails", self._with(node._replace(health=_SILENT))
            if not node.is_drained and self._undrained_count() > 1:
                yield f"{node.name} is drained", self._with(node._replace(is_drained=True))

    def _with(self, changed: _Node) -> Self:
        return replace(self, nodes=tuple(changed if node.name == changed.name else node for node in self.nodes))

    def _undrained_count(self) -> int:
        return sum(not node.is_drained for node in self.nodes)

    def _planned_steps(self, running: set[str]) -> list[Configuration]:
        """Return the present configuration, and those that follow it if nothing else happens."""
        table = Table(b"", 1, (), tuple(node.row() for node in self.nodes), (), level=FEATURE_LEVEL)
        fenced = [node for node in self.nodes if node.health in _FENCED_FOR_S]
        planner = Voters(_PARAMETERS, {node.name: _NOW - _FENCED_FOR_S[node.health] for node in fenced})
        steps: list[Configuration] = []
        step: Configuration | None = self.configuration
        while step is not None and len(steps) < _STEPS_MAX:
            steps.append(step)
            require(_tolerance(step, running) >= 0, "each step has a majority", str(step))
            raft: Any = SimpleNamespace(
                configuration=step,
                me=min(running.intersection(step.voters)),
                commit_index=1,
                match_index=lambda voter: 1,
                heard_at=lambda voter: _NOW if voter in running else 0.0,
            )
            step = step.completed() if step.is_joint else planner.next_configuration(raft, table, _NOW)
        return steps

    def _changes(self, steps: list[Configuration]) -> Iterator[list[Configuration]]:
        """Divide the steps wherever the group lacks nothing but a better spread. A new change begins there."""
        usable = {node.voter for node in self.nodes if node.health in (_WELL, _EMPTY) and not node.is_drained}
        begin = 0
        for number, step in enumerate(steps):
            is_complete = len(step.members) == len(steps[-1].voters) and usable.issuperset(step.voters)
            if number == len(steps) - 1 or (self.zones and is_complete and not step.learners):
                yield steps[begin : number + 1]
                begin = number

    def _check(self, steps: list[Configuration], running: set[str]) -> None:
        first, last, shown = steps[0], steps[-1], str([step.electorates for step in steps])
        require(len(steps) < _STEPS_MAX, "a change ends", shown)
        require({*last.voters} - {*first.voters} <= running, "only running nodes are promoted", shown)
        at_ends = min(_tolerance(first, running), _tolerance(last, running))
        require(all(_tolerance(step, running) >= at_ends for step in steps), "no step tolerates fewer failures", shown)
        for change in self._changes(steps) if not first.is_joint else ():
            for left in map(running.difference, combinations(sorted(running), 2)):
                survives = [_tolerance(step, left) >= 0 for step in change]
                if survives[0] and survives[-1]:
                    require(all(survives), "each step survives what both ends survive", f"{shown} with {sorted(left)}")
        if len(running) == len(self.nodes):
            zones = [node.zone for node in self.nodes if not node.is_drained]
            is_settled = not last.learners and len(last.voters) == voters_wanted(len(zones), zones)
            require(is_settled, "a healthy cluster has the wanted voters", shown)
            votes = Counter(node.zone for node in self.nodes if node.voter in last.voters)
            is_spread = len(set(zones)) < 3 or 2 * max(votes.values()) < len(last.voters)
            require(is_spread, "none of three zones keeps a majority", shown)
        if len(last.voters) == len(first.voters) and not first.is_joint:
            require(_tolerance(last, running) >= _tolerance(first, running), "an exchange weakens nothing", shown)


@pytest.mark.parametrize("size", slow_after(1, range(1, len(_NAMES) + 1)))
def test_no_change_of_voters_weakens_the_group(size: int) -> None:
    voters = tuple(_NAMES[: voters_wanted(size)])
    assert explore(_Group(tuple(map(_Node, _NAMES[:size])), Configuration(voters, ()))) > 1


@pytest.mark.slow
@pytest.mark.parametrize(("zones", "size"), [("xxyzyz", 4), ("xxxyzy", 5), ("xxxxyz", 5), ("xxxyyz", 6)])
def test_no_zone_keeps_a_majority_of_the_voters(zones: str, size: int) -> None:
    nodes = tuple(_node(number, zones) for number in range(size))
    assert explore(_Group(nodes, Configuration(tuple(_NAMES[: voters_wanted(size)]), ()), zones=zones)) > 1


def test_a_leader_that_shuts_down_does_not_count_for_the_majority_of_the_next_voters() -> None:
    """If the leader removes a drained voter and exits, only two of four voters could be left."""
    nodes = _Node("a", _JUST_FENCED), _Node("b"), _Node("c"), _Node("d", _JUST_FENCED), _Node("e", is_drained=True)
    table = Table(b"", 1, (), tuple(node.row() for node in nodes), (), level=FEATURE_LEVEL)
    raft: Any = SimpleNamespace(
        configuration=Configuration(tuple("abcde"), ()),
        me="a",
        commit_index=1,
        match_index=lambda voter: 1,
        heard_at=lambda voter: 0.0 if voter == "d" else _NOW,
    )
    step = Voters(_PARAMETERS, dict.fromkeys("ad", _NOW)).next_configuration(raft, table, _NOW)
    assert _tolerance(step or raft.configuration, running=set("bce")) >= 0
