"""Decides from heartbeats which nodes are declared failed (*fenced*), and when they may return.

It runs on the leader of the meta group.

- **Fence** a node that has sent no heartbeat for `fence_after_s`. The shorter `doubt_after_s` applies if two members
  suspect the node, or if it has restarted and the new process has restored its replicas. Neither timeout applies if its
  address refuses connections, or if it shuts down. Gossip alone never fences.
- **One-way failures**: each heartbeat says for how long its sender has had no reply, and is backdated by that time. So
  a node that sends and does not receive is fenced like one that hangs.
- **Several failures**: one command fences all failed nodes, so that no leadership moves from one of them to another. A
  newly elected leader therefore fences no node until each has either sent a heartbeat or can be fenced too.
- **Unfence** a node that has sent heartbeats for `steady_for_s`, and that the other members find alive.
- **Leases**: a node that leads partitions may serve reads under a lease (`gimmal.cluster.lease`). It is fenced only
  `LEASE_S + MARGIN_S` after its last accepted heartbeat, and as long after this leader's election, because an earlier
  leader may have granted a lease just before. A node that leads no partition is fenced without this delay.
  `gimmal.node.control.meta_member` also skips the delay when the only node of a cluster restarts, and fences its own
  previous incarnation.

A wrong decision costs availability, never data. Reasons: `docs/internals/meta-group.md`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from gimmal.cluster.lease import ANSWERED_WITHIN_S, LEASE_S, MARGIN_S
from gimmal.cluster.meta import commands
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.table import ALIVE, NodeRow, Table
from gimmal.types import Command, Incarnation

_ACCUSERS: Final = 2
_CHECK_EVERY_S: Final = 0.1
_PAUSE_S: Final = 0.75
"""A longer time between two checks means that this process was paused."""

_LEASE_WAIT_S: Final = LEASE_S + MARGIN_S
"""How long after an accepted heartbeat its sender may still have a lease, by this leader's clock."""


class Suspicions(Protocol):
    """The failure detector's view of other nodes."""

    def accusers(self, name: str) -> tuple[str, ...]:
        """Return the members that suspect a node, each by a probe of its own."""
        ...

    def is_well(self, name: str) -> bool:
        """Return whether a node is neither suspected nor considered dead."""
        ...


class FencingInput(NamedTuple):
    """The state that fencing decisions depend on.

    - `me`: the leader of the meta group, which sends itself no heartbeats.
    - `table`: the table of its state machine.
    - `is_settled`: whether the table includes the last entry of the log, so that no change is in progress.
    """

    me: Incarnation
    table: Table
    is_settled: bool

    def leads(self, name: str) -> bool:
        """Return whether a node leads any partition."""
        return any(row.leader == name for row in self.table.partitions)


@dataclass(slots=True)
class _Heartbeats:
    """The heartbeats of one incarnation of a node. Times are seconds.

    - `last_at`: when the last heartbeat arrived, backdated by the time for which its sender had missed replies.
      `steady_since` is the same for the first heartbeat after the last gap.
    - `is_answered`: whether the node got replies when it sent the last one.
    - `lease_granted_at`: the last one that may have been answered by a lease.
    - `connection_refused_at`: when its address last refused a connection; minus infinity if it has recovered since.
    """

    incarnation: int
    last_at: float
    steady_since: float
    is_answered: bool = True
    lease_granted_at: float = -inf
    connection_refused_at: float = -inf

    @property
    def is_refused(self) -> bool:
        return self.connection_refused_at > -inf


class Fencing:
    """Watches the nodes between `start` and `stop`, that is, while this node leads the meta group."""

    def __init__(self, parameters: AutopilotParameters) -> None:
        self._parameters = parameters
        self._heartbeats_by_name: dict[str, _Heartbeats] = {}
        self._fenced_since: dict[str, float] = {}
        self._leaving: dict[str, int] = {}  # incarnations that have asked to be fenced, by name
        self._replaced: dict[str, int] = {}  # incarnations whose replicas a later process has restored, by name
        self._heard_at: dict[Incarnation, float] = {}  # the last heartbeat to this leader whose sender got replies
        self._is_settling = False  # since the election, until the state of each node is known
        self._in_progress: set[tuple[object, ...]] = set()  # for each node, commands that are not decided yet
        self._elected_at = inf
        self._started_at = inf
        self._checked_at = 0.0
        self._check_at = inf

    @property
    def fenced_since(self) -> Mapping[str, float]:
        """When this leader first saw each fenced node as fenced, by name. The mapping is live."""
        return self._fenced_since

    def heard_at(self, node: Incarnation) -> float:
        """Return when this leader has last had a heartbeat of a node; minus infinity if never, or if it has ended."""
        return -inf if self._has_ended(node.name, node.number) else self._heard_at.get(node, -inf)

    def has_ended(self, row: NodeRow) -> bool:
        """Return whether a node has stopped: its address refuses connections, or it has asked to be fenced."""
        return self._has_ended(row.name, row.incarnation)

    def _has_ended(self, name: str, incarnation: int) -> bool:
        known = self._heartbeats_by_name.get(name)
        is_refused = known is not None and known.incarnation == incarnation and known.is_refused
        return is_refused or self._is_leaving(name, incarnation)

    def start(self, now: float) -> None:
        """Start to watch the nodes. Heartbeats before the election do not count."""
        self._heartbeats_by_name.clear()
        self._fenced_since.clear()
        self._leaving.clear()
        self._replaced.clear()
        self._heard_at.clear()
        self._in_progress.clear()
        self._is_settling = True
        self._elected_at = self._started_at = self._checked_at = self._check_at = now

    def stop(self) -> None:
        """Stop watching."""
        self._elected_at = self._started_at = self._check_at = inf

    # -- events ---------------------------------------------------------------------------------------------------

    def on_heartbeat(self, name: str, incarnation: int, now: float, unanswered_s: float = 0.0) -> None:
        """Record a heartbeat of a node that has had no reply for `unanswered_s`."""
        is_answered = unanswered_s <= ANSWERED_WITHIN_S
        if is_answered:
            self._heard_at[Incarnation(name, incarnation)] = now
        known = self._heartbeats_by_name.get(name)
        if known is None or known.incarnation != incarnation:
            if known is not None and known.incarnation > incarnation:
                return
            self._heartbeats_by_name[name] = _Heartbeats(incarnation, now, now, is_answered)
            return
        counts_at = now - unanswered_s
        if counts_at - known.last_at > self._parameters.steady_for_s:
            known.steady_since = counts_at
        known.last_at = max(known.last_at, counts_at)
        known.is_answered = is_answered
        # Only a much later heartbeat disproves a refused connection: others may have been sent before the exit.
        if now - known.connection_refused_at > _LEASE_WAIT_S:
            known.connection_refused_at = -inf

    def accept(self, name: str, incarnation: int, now: float) -> bool:
        """Return whether the heartbeat just recorded may get a lease. If so, fencing will wait until that expires."""
        # A node that misses replies gets no lease. This leader would have to assume that each lease has arrived, and
        # could never fence the node.
        if not (self.may_get_lease(name, incarnation) and self._heartbeats_by_name[name].is_answered):
            return False
        self._heartbeats_by_name[name].lease_granted_at = now
        return True

    def may_get_lease(self, name: str, incarnation: int) -> bool:
        """Return whether a node may get a lease now. The caller checks that the table does not have it as fenced."""
        known = self._heartbeats_by_name.get(name)
        if known is None or known.incarnation != incarnation:
            return False
        if known.is_refused or self._is_leaving(name, incarnation):
            return False
        return (commands.FENCE, name, incarnation) not in self._in_progress

    def on_connection_refused(self, name: str, incarnation: int, now: float) -> None:
        """Record that the address of a node refuses connections: its process has ended."""
        known = self._heartbeats_by_name.setdefault(name, _Heartbeats(incarnation, self._started_at, self._started_at))
        if known.incarnation == incarnation:
            known.connection_refused_at = known.steady_since = now
            self._check_at = min(self._check_at, now)

    def on_leaving(self, name: str, incarnation: int, now: float) -> None:
        """Record that a registered node has asked to be fenced, because it shuts down."""
        if not self._is_leaving(name, incarnation):
            self._leaving[name] = incarnation
            self._check_at = min(self._check_at, now)

    def on_replaced(self, name: str, incarnation: int) -> None:
        """Record that a later process has restored the replicas of a node, which has probably ended."""
        self._replaced[name] = incarnation

    def _is_leaving(self, name: str, incarnation: int) -> bool:
        return self._leaving.get(name) == incarnation

    def on_proposed(self, command: tuple[object, ...]) -> None:
        """Record that a command of `due_commands` has been appended to the log."""
        self._in_progress.update(_by_node(command))

    def on_decided(self, command: tuple[object, ...]) -> None:
        """Record that a proposed command has been applied, or has failed."""
        self._in_progress.difference_update(_by_node(command))

    # -- decisions ------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when to call `due_commands` next."""
        return self._check_at

    def due_commands(self, view: FencingInput, suspicions: Suspicions, now: float) -> list[tuple[object, ...]]:
        """Return the FENCE and UNFENCE commands to propose now."""
        if now < self._check_at:
            return []
        if now - self._checked_at > _PAUSE_S:  # this process was paused: it could not receive heartbeats
            for known in self._heartbeats_by_name.values():
                known.last_at = max(known.last_at, now)
            self._started_at = max(self._started_at, now)
        self._checked_at, self._check_at = now, now + _CHECK_EVERY_S
        self._forget_removed(view.table)
        self.on_heartbeat(*view.me, now)
        failed, returned, is_settled = list[NodeRow](), list[NodeRow](), True
        for row in view.table.nodes:
            heartbeats = self._heartbeats_of(row, now)
            if row.status != ALIVE:
                self._fenced_since.setdefault(row.name, now)
                if heartbeats is not None and self._may_return(row, heartbeats, suspicions, now):
                    returned.append(row)
                continue
            self._fenced_since.pop(row.name, None)
            if self._has_failed(row, heartbeats, suspicions, now) and self._may_be_fenced(row, heartbeats, view, now):
                failed.append(row)
            elif (row.name, row.incarnation) not in self._heard_at:
                is_settled = False
        self._is_settling = self._is_settling and not is_settled
        return self._new_commands([] if self._is_settling else failed, returned)

    def _heartbeats_of(self, row: NodeRow, now: float) -> _Heartbeats | None:
        known = self._heartbeats_by_name.get(row.name)
        if known is not None and known.incarnation == row.incarnation:
            return known
        if row.status != ALIVE:
            return None
        self._heartbeats_by_name[row.name] = _Heartbeats(row.incarnation, now, now)
        return self._heartbeats_by_name[row.name]  # just registered, or this leader was just elected

    def _new_commands(self, failed: list[NodeRow], returned: list[NodeRow]) -> list[tuple[object, ...]]:
        """Return the commands for these nodes that are not in progress: one FENCE, and an UNFENCE for each node."""
        due = [(commands.UNFENCE, row.name, row.incarnation) for row in returned]
        new: list[tuple[object, ...]] = [command for command in due if command not in self._in_progress]
        members = [
            field
            for row in failed
            if (commands.FENCE, row.name, row.incarnation) not in self._in_progress
            for field in (row.name, row.incarnation)
        ]
        return [(commands.FENCE, *members), *new] if members else new

    def _forget_removed(self, table: Table) -> None:
        """Forget the nodes that the table has no row for: a later node of the same name starts anew."""
        known: list[dict[str, Any]] = [self._heartbeats_by_name, self._fenced_since, self._leaving, self._replaced]
        for by_name in known:
            for name in [name for name in by_name if table.node(name) is None]:
                del by_name[name]

    def _may_be_fenced(self, row: NodeRow, heartbeats: _Heartbeats | None, view: FencingInput, now: float) -> bool:
        """Return whether all leases of a node have expired, or it leads no partition; else check again at that time."""
        accepted_at = heartbeats.lease_granted_at if heartbeats is not None else -inf
        expires_at = max(accepted_at, self._elected_at) + _LEASE_WAIT_S
        if now >= expires_at or (view.is_settled and not view.leads(row.name)):
            return True
        self._check_at = min(self._check_at, expires_at)
        return False

    def _has_failed(self, row: NodeRow, heartbeats: _Heartbeats | None, suspicions: Suspicions, now: float) -> bool:
        silent_for = now - (heartbeats.last_at if heartbeats is not None else self._started_at)
        silent_for -= self._parameters.grace.seconds
        if self._is_leaving(row.name, row.incarnation):
            return True
        if silent_for >= self._parameters.fence_after_s or (heartbeats is not None and heartbeats.is_refused):
            return True
        is_replaced = self._replaced.get(row.name) == row.incarnation
        is_doubted = is_replaced or len(suspicions.accusers(row.name)) >= _ACCUSERS
        return silent_for >= self._parameters.doubt_after_s and is_doubted

    def _may_return(self, row: NodeRow, heartbeats: _Heartbeats, suspicions: Suspicions, now: float) -> bool:
        is_steady = heartbeats.last_at - heartbeats.steady_since >= self._parameters.steady_for_s
        is_recent = now - heartbeats.last_at < self._parameters.doubt_after_s
        is_running = not (heartbeats.is_refused or self._is_leaving(row.name, row.incarnation))
        return is_steady and is_recent and is_running and suspicions.is_well(row.name)


def _by_node(command: Command) -> list[tuple[object, ...]]:
    """Return a FENCE of several nodes as one command for each node, and other commands for one node as they are."""
    code, *pairs = command
    return [(code, name, incarnation) for name, incarnation in zip(pairs[::2], pairs[1::2], strict=False)]
