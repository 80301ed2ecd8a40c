"""The commands of the meta group about partitions: their in-sync replicas, leaders, recovery and moves.

They are declared like those in `gimmal.cluster.meta.commands`.
"""

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from gimmal.cluster.meta import rows
from gimmal.cluster.meta.command_table import DONE, Outcome, Proposer, Result, define, is_distinct, refused
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import REBALANCE_ALL, REBALANCE_NONE, REBALANCE_REPAIRS, PartitionRow
from gimmal.hashing import SLOTS
from gimmal.types import Command, Incarnation
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import rows_of
from gimmal.wire.peer_messages import TRANSFERS
from gimmal.wire.schema import INDEX, NATURAL, TABLE_NAME, Check, Int, Many, OneOf, Row, Where

REPLICATION_FACTOR_MAX: Final = 5
"""What operators may choose. Rows have up to `limits.ASSIGNED_MAX` replicas while they move."""


# -- requests of the leaders of partitions ------------------------------------------------------------------------

_Change: TypeAlias = Callable[[MetaState, int, int, Incarnation, Any], bool]
"""Applies a leader's change of a partition at a log index; returns whether it was accepted."""


def _known_result(state: MetaState, command: Command) -> Result | None:
    """Return the result of a repeated or outdated request, or of one of a fenced node; None for a new request."""
    _, name, incarnation, number, _ = command
    if not state.is_alive(Incarnation(name, incarnation)):
        return refused(f"request {number} refused: {name}, incarnation {incarnation}, is fenced")
    *last, result = state.last_request_by_leader.get(name, (0, 0, 0))
    if [incarnation, number] == last:
        return Result(Outcome.DONE, result)
    if [incarnation, number] < last:
        return refused(f"request {number} refused: {name} has sent a later one")
    return None


def _change_rows(state: MetaState, index: int, command: Command, changed: _Change) -> Result:
    """Apply a leader's changes whose epoch and version are current; the result counts the accepted ones."""
    _, name, incarnation, number, changes = command
    leader = Incarnation(name, incarnation)
    version_before, accepted = state.version, 0
    for partition, epoch, version, requested in changes:
        row = state.row_of(partition)
        if row is not None and (row.leader, row.epoch, row.version) == (name, epoch, version):
            accepted += changed(state, index, partition, leader, requested)
    state.last_request_by_leader[name] = (incarnation, number, accepted)
    assert state.version in (version_before, index)
    return Result(Outcome.DONE, accepted)


def _fits_a_message(changes: tuple[Any, ...]) -> bool:
    return len(pack_tree(changes)) <= limits.CHANGES_BYTES_MAX


def _alter_isr(state: MetaState, index: int, command: Command) -> Result:
    return _known_result(state, command) or _change_rows(state, index, command, _with_in_sync)


def _with_in_sync(state: MetaState, index: int, partition: int, leader: Incarnation, members: tuple[Any, ...]) -> bool:
    row, in_sync = state.partitions[partition], tuple(Incarnation(*member) for member in members)
    if not _may_be_in_sync(state, row, in_sync, leader):
        return False
    state.write(index, partition, rows.with_in_sync(row, in_sync))
    state.mark_changed(index)
    return True


def _may_be_in_sync(state: MetaState, row: PartitionRow, in_sync: tuple[Incarnation, ...], leader: Incarnation) -> bool:
    """Return whether an ISR is valid: it has the leader, no duplicates, and only live replicas as new members."""
    if leader not in in_sync or len(dict.fromkeys(in_sync)) != len(in_sync):
        return False
    return all(member in row.in_sync or (state.is_alive(member) and member.name in row.assigned) for member in in_sync)


def _is_member(member: Any) -> bool:
    name, incarnation = member  # not a `Row`: an `Incarnation` is valid too
    return TABLE_NAME.accepts(name) and INDEX.accepts(incarnation)


def _are_few_members(changes: tuple[Any, ...]) -> bool:
    return sum(len(in_sync) for *_, in_sync in changes) <= limits.CHANGED_MEMBERS_MAX and _fits_a_message(changes)


_ISR: Final = Many(Check(_is_member), low=0, high=limits.ASSIGNED_MAX)
_ISR_CHANGES: Final = Where(rows_of(NATURAL, NATURAL, NATURAL, _ISR, high=SLOTS), _are_few_members)

ALTER_ISR: Final = define(5, "alter ISR", _alter_isr, Proposer.NODE, Row(TABLE_NAME, INDEX, NATURAL, _ISR_CHANGES))
"""(name, incarnation, request number, changes). Returns the number of changed ISRs.

Each change is (partition, epoch, version, ISR), with the epoch and version of the row that the leader saw."""


def _transfer_leadership(state: MetaState, index: int, command: Command) -> Result:
    return _known_result(state, command) or _change_rows(state, index, command, _with_next_leader)


def _with_next_leader(state: MetaState, index: int, partition: int, leader: Incarnation, target: str) -> bool:
    row = state.partitions[partition]
    may_lead = [member.name for member in row.in_sync if member != leader and state.is_alive(member)]
    is_accepted = target in may_lead
    # A refused transfer also raises the version: the leader has stopped, and continues only under a newer row.
    state.write(index, partition, rows.transferred(row, target) if is_accepted else row, is_touched=True)
    state.mark_changed(index)
    return is_accepted


TRANSFER_LEADERSHIP: Final = define(
    6,
    "transfer leadership",
    _transfer_leadership,
    Proposer.NODE,
    Row(TABLE_NAME, INDEX, NATURAL, Where(TRANSFERS, _fits_a_message)),
)
"""As ALTER_ISR, with changes (partition, epoch, version, new leader). Both kinds share the numbers of their leader."""


# -- partitions without a leader ----------------------------------------------------------------------------------


def _recover(state: MetaState, index: int, command: Command) -> Result:
    _, version, choices = command
    may_lead, count = state.may_lead(), 0
    for partition, names in choices:
        row = state.row_of(partition)
        if row is None or row.leader is not None or row.changed_at > version:
            continue
        # A node that has restarted or returned since may have another replica than the operator has compared.
        if any(state.nodes[name].changed_at > version for name in row.assigned if name in state.nodes):
            continue
        candidates = [name for name in names if name in may_lead and name in row.assigned]
        if candidates:
            name = state.least_busy(candidates)
            state.write(
                index, partition, rows.with_unclean_leader(row, Incarnation(name, state.nodes[name].incarnation))
            )
            count += 1
    if count:
        state.mark_changed(index)
    return Result(Outcome.DONE, count)


RECOVERED_MAX: Final = 256
_CHOICES: Final = rows_of(NATURAL, Many(TABLE_NAME, high=limits.ASSIGNED_MAX), high=RECOVERED_MAX)

RECOVER: Final = define(7, "recover", _recover, Proposer.OPERATOR, Row(INDEX, _CHOICES))
"""(version of the table, choices): accepts a loss in partitions without a leader. Returns how many have one now.

Each choice is (partition, names): the live nodes whose logs had the greatest end. One of them becomes the leader,
unless the partition or one of its nodes has changed since that version."""


def _elect_returned(state: MetaState, index: int, command: Command) -> Result:
    _, version = command
    may_lead = state.may_lead()
    waiting = [
        partition
        for partition, row in enumerate(state.partitions)
        if row.changed_at <= version and rows.may_end_wait(row, may_lead)
    ]
    for partition in waiting:
        state.write(index, partition, rows.with_best_returned(state.partitions[partition], may_lead, state.least_busy))
    if waiting:
        state.mark_changed(index)
    return Result(Outcome.DONE, len(waiting))


ELECT_RETURNED: Final = define(14, "elect returned", _elect_returned, Proposer.LEADER, Row(INDEX))
"""(version of the table): ends the wait of partitions for the replicas that have not returned.

These are partitions that have not changed since that version, and of which more than half of the replicas are back."""


def _unsafe_elect(state: MetaState, index: int, command: Command) -> Result:
    _, partition, name = command
    row = state.row_of(partition)
    if row is None:
        return refused(f"partition {partition} does not exist")
    if row.leader is not None:
        outcome = Outcome.DONE if row.leader == name else Outcome.REFUSED
        return Result(outcome, row.epoch, f"partition {partition} is led by {row.leader}")
    if name not in state.may_lead() or name not in row.assigned:
        replicas = ", ".join(row.assigned)
        reason = f"{name} is not alive or has no replica; replicas: {replicas}"
        return refused(f"cannot elect a leader of partition {partition}: {reason}")
    leader = Incarnation(name, state.nodes[name].incarnation)
    state.write(index, partition, rows.with_unclean_leader(row, leader))
    state.mark_changed(index)
    return Result(Outcome.DONE, row.epoch + 1, f"{name} leads partition {partition}; writes may have been lost")


UNSAFE_ELECT: Final = define(8, "unsafe elect", _unsafe_elect, Proposer.OPERATOR, Row(Int(0, SLOTS - 1), TABLE_NAME))
"""(partition, name): elect a replica that may lack acknowledged writes (an unclean election)."""


# -- placement of replicas ----------------------------------------------------------------------------------------


def _reassign(state: MetaState, index: int, command: Command) -> Result:
    """Begin to move replicas. Partitions that have changed meanwhile, or need a replica that would go, stay."""
    _, changes = command
    changed = 0
    for partition, version, names in changes:
        row = state.row_of(partition)
        if row is None or row.version != version:
            continue
        if not all(name in row.assigned or state.may_get_replicas(name) for name in names):
            continue
        moved = rows.reassigned(row, names, state.departed.get(partition, frozenset()))
        if moved != row:
            state.write(index, partition, moved)
            changed += 1
            live = [name for name in names if name in state.may_lead()]
            if moved.is_lost and live and state.may_start_empty(partition):
                state.start_empty(index, partition, state.least_busy(live))
    if changed:
        state.mark_changed(index)
    return Result(Outcome.DONE, changed)


_ASSIGNED: Final = Where(Many(TABLE_NAME, high=limits.ASSIGNED_MAX), is_distinct)
_REASSIGNMENTS: Final = Where(rows_of(NATURAL, NATURAL, _ASSIGNED, high=SLOTS), _fits_a_message)

REASSIGN: Final = define(9, "reassign", _reassign, Proposer.LEADER, Row(_REASSIGNMENTS))
"""(changes): moves replicas. Returns the number of changed partitions.

Each change is (partition, version, names): the version of the row seen, and the nodes that should have a replica."""


def _set_replication_factor(state: MetaState, index: int, command: Command) -> Result:
    _, replication_factor = command
    if state.replication_factor != replication_factor:
        state.replication_factor = replication_factor
        state.mark_changed(index)
    return DONE


SET_REPLICATION_FACTOR: Final = define(
    11, "set replication factor", _set_replication_factor, Proposer.OPERATOR, Row(Int(1, REPLICATION_FACTOR_MAX))
)
"""(replication factor): the rebalancer then adds or removes replicas."""


def _set_rebalancing(state: MetaState, index: int, command: Command) -> Result:
    _, mode = command
    if state.rebalancing != mode:
        state.rebalancing = mode
        state.mark_changed(index)
    return DONE


SET_REBALANCING: Final = define(
    12,
    "set rebalancing",
    _set_rebalancing,
    Proposer.OPERATOR,
    Row(OneOf(REBALANCE_ALL, REBALANCE_REPAIRS, REBALANCE_NONE)),
)
"""(mode): which replicas the rebalancer may move."""
