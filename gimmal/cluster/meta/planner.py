"""Decides when to compute a new replica placement, and over which nodes. `rebalancer` carries the plan out.

It runs on the leader of the meta group.

Nodes with a weight above 0 get replicas. A fenced node keeps its place until it is lost: after `lost_after_s`, or
after `urgent_after_s` if a partition cannot commit without it. While a node is fenced and not lost, no plan begins:
either it returns, or one plan replaces it and considers everything else.

A lost node stays named in a partition that no other node can take over: it gets its replica back if it returns. If an
operator gives it up (weight 0), another plan removes it.

A plan starts from the targets of the reassignments in progress. It normally gives each leader the same few followers
(`gimmal.hashing.copysets`), which takes extra moves. The planner chooses the plan with the fewest moves instead if a
node has no room for the extra ones, or while rebalancing is limited to repairs. When that choice changes, a new plan
begins as soon as no replica is moving.
"""

from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple, TypeAlias

from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.meta.rows import min_in_sync
from gimmal.cluster.table import ALIVE, FENCED, REBALANCE_REPAIRS, PartitionRow, Table
from gimmal.hashing import Assignment, Member, Plans, Steps, has_choice_of_followers, planning

_JOINS_SETTLE_S: Final = 3.0
_JOINS_SETTLE_MAX_S: Final = 15.0
"""A plan waits until no node has joined for 3 s, so that nodes that join together get their replicas by one plan."""

_WAITS_FOR_ROOM_S: Final = 10.0
"""How long a move into copysets waits for a node that has lost its room. A disk may be slow for a moment only."""

Replicas: TypeAlias = tuple[tuple[str, ...], ...]
"""For each partition the names of its nodes, the leader first."""


ReplicasMax: TypeAlias = Mapping[str, int]
"""How many replicas each node has room for, by its own estimate."""


class Obstacle(NamedTuple):
    """Why replicas do not move: a text for people, and the facts from which `gimmal status` derives its advice."""

    text: str
    down_node: str = ""
    lacks_leader: bool = False


class _Basis(NamedTuple):
    """The input of a plan, besides the present replicas. `may_return` has lost nodes that keep vacant places."""

    members: tuple[Member, ...]
    replication_factor: int
    may_return: frozenset[str]


class _Choice(NamedTuple):
    """The plans of the last planning, and the one that the room of the nodes allowed."""

    plans: Plans
    chosen: Assignment
    is_interim: bool
    """Whether replicas move, but not into the preferred plan. That needs another amount of room afterwards."""


class PlacementPlanner:
    """Plans where the replicas of all partitions should be, and decides when to plan again.

    `replicas` is the result of the last plan; None before it, and when another one is needed.
    `lost` has the names of the nodes whose replicas have to be replaced, and `absent` those of the other fenced nodes.
    `waits_for` is the reason why no plan begins, or None. `fenced_since` gives the time since when each node has been
    fenced, by name.
    """

    def __init__(self, parameters: AutopilotParameters, fenced_since: Mapping[str, float]) -> None:
        self.replicas: Replicas | None = None
        self.lost: frozenset[str] = frozenset()
        self.absent: tuple[str, ...] = ()
        self.waits_for: Obstacle | None = None
        self._parameters = parameters
        self._fenced_since = fenced_since
        self._basis: _Basis | None = None
        self._is_outdated = False
        self._due_at = -inf
        self._joining_since = inf
        self._had_room_at = -inf  # for the preferred plan
        self._steps: Steps[_Choice] | None = None
        self._choice: _Choice | None = None  # the source of `replicas`
        # For this version of the table: nodes that have replicas, and those of partitions that cannot commit.
        self._named: tuple[int, frozenset[str], frozenset[str]] = (0, frozenset(), frozenset())

    @property
    def is_planning(self) -> bool:
        """Whether `update` should be called again without delay."""
        return self._steps is not None

    @property
    def planned_leaders(self) -> Replicas:
        """`replicas` if the choice of leaders decides how many followers they have; else empty."""
        if self._basis is None or not has_choice_of_followers(len(self._basis.members), self._basis.replication_factor):
            return ()
        return self.replicas or ()

    def update(self, table: Table, replicas_max: ReplicasMax, now: float, *, has_moves_left: bool) -> None:
        """Check whether a plan is needed, and work on it for one step.

        `replicas_max` says how many replicas each node has room for, and `has_moves_left` whether moves of the present
        plan have yet to begin.
        """
        self._update_basis(table, now)
        assert self._basis is not None
        members, replication_factor, may_return = self._basis
        if table.rebalancing == REBALANCE_REPAIRS:
            replicas_max = {member.name: 0 for member in members}  # no room for moves that a repair does not need
        if self._is_outdated and not (self.absent and has_moves_left):
            self.replicas = None
        if self.replicas is not None and not self.absent and self._is_outdated_by_room(table, replicas_max, now):
            self.replicas = None
        if self.replicas is not None or not members:
            return
        if self._steps is None:
            if self.absent:
                self.waits_for = Obstacle(f"{self.absent[0]} is down, and may return", down_node=self.absent[0])
                return
            if now < self._due_at:
                self.waits_for = Obstacle("more nodes may join")
                return
            self._is_outdated = False
            previous = Assignment(tuple(_leader_first(row) for row in table.partitions))
            self._steps = _choosing(members, replication_factor, previous, dict(replicas_max))
        self.waits_for, self._joining_since = None, inf
        try:
            next(self._steps)
        except StopIteration as stop:
            self._steps, self._choice, self._had_room_at = None, stop.value, now
            self.replicas = _with_lost(stop.value.chosen, table, may_return)

    def mark_outdated(self) -> None:
        """Request another plan. While a node is absent, none can begin, so the repairs of the present one continue."""
        self._is_outdated = True

    def substitutes(self, partition: int, name: str) -> list[str]:
        """Return the nodes that could take a planned replica in place of one, and leave it in as many zones."""
        assert self._basis is not None
        assert self.replicas is not None
        planned, zones = self.replicas[partition], {member.name: member.zone for member in self._basis.members}
        taken = {zones.get(other) for other in planned if other != name}
        free = [other for other in zones if other not in planned and other not in self.absent]
        return [other for other in free if zones[other] not in taken or zones[name] in taken]

    def substitute(self, partition: int, name: str, other: str) -> None:
        """Plan the replica of a node for one of its `substitutes`."""
        assert self.replicas is not None
        replicas = list(self.replicas)
        replicas[partition] = tuple(other if one == name else one for one in replicas[partition])
        self.replicas = tuple(replicas)

    def _is_outdated_by_room(self, table: Table, replicas_max: ReplicasMax, now: float) -> bool:
        """Return whether no replica is moving, and the room of the nodes may lead to another plan than the present."""
        assert self._choice is not None
        assert self.replicas is not None
        plans, chosen, is_interim = self._choice
        has_room = plans.choose(replicas_max) is plans.preferred
        if has_room:
            self._had_room_at = now
        if chosen is plans.preferred:
            is_outdated = now - self._had_room_at >= _WAITS_FOR_ROOM_S
        else:
            planned = zip(table.partitions, self.replicas, strict=True)
            is_outdated = has_room or (is_interim and all({*row.target} == {*names} for row, names in planned))
        return is_outdated and not any(row.is_moving for row in table.partitions)

    def _update_basis(self, table: Table, now: float) -> None:
        """Sort the nodes into members, absent and lost ones, and start again if they have changed."""
        members, absent, lost = [], [], []
        for row in table.nodes:
            if row.status == FENCED and (row.effective_weight == 0 or self._is_lost(row.name, table, now)):
                lost.append(row.name)
            elif row.effective_weight > 0:
                members.append(Member(row.name, row.effective_weight, row.zone))
                absent += [row.name] if row.status != ALIVE else []
        may_return = frozenset(row.name for row in table.nodes if row.name in lost and row.effective_weight > 0)
        basis = _Basis(tuple(members), table.replication_factor, may_return)
        if basis != self._basis:
            known = {member.name for member in self._basis.members} if self._basis is not None else None
            if known is not None and any(member.name not in known for member in members):
                self._joining_since = min(self._joining_since, now)
                self._due_at = min(now + _JOINS_SETTLE_S, self._joining_since + _JOINS_SETTLE_MAX_S)
            self._basis = basis
            self.replicas = self._steps = None
        self.lost, self.absent = frozenset(lost), tuple(absent)

    def _is_lost(self, name: str, table: Table, now: float) -> bool:
        """Return whether a fenced node is lost: fenced for too long, or without replicas that could return with it."""
        limits = self._parameters
        fenced_for = now - self._fenced_since.get(name, now)
        if fenced_for >= limits.lost_after_s:
            return True
        if self._named[0] != table.version:
            named = {name for row in table.partitions for name in row.target}
            stuck = [row for row in table.partitions if row.leader and len(row.in_sync) < min_in_sync(row)]
            self._named = (table.version, frozenset(named), frozenset(name for row in stuck for name in row.assigned))
        _, named_nodes, urgent_nodes = self._named
        return name not in named_nodes or (name in urgent_nodes and fenced_for >= limits.urgent_after_s)


def _choosing(
    members: tuple[Member, ...], replication_factor: int, previous: Assignment, replicas_max: ReplicasMax
) -> Steps[_Choice]:
    plans = yield from planning(members, previous.partitions, replication_factor, previous)
    chosen = plans.choose(replicas_max)
    return _Choice(plans, chosen, is_interim=chosen is not plans.preferred and chosen.replicas_moved_from(previous) > 0)


def _with_lost(plan: Assignment, table: Table, may_return: frozenset[str]) -> Replicas:
    """Return the planned replicas. Where nodes are missing, lost ones that had a replica stay named: see above."""
    replicas = []
    for names, row in zip(plan.replicas, table.partitions, strict=True):
        lost = [name for name in row.replicas if name in may_return and name not in row.removing]
        replicas.append((*names, *lost[: table.replication_factor - len(names)]))
    return tuple(replicas)


def _leader_first(row: PartitionRow) -> tuple[str, ...]:
    return tuple(sorted(row.target, key=lambda name: name != row.leader))
