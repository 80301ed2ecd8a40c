"""Leader election and in-sync set changes for one partition, as pure functions on its row of the cluster table.

They follow Kafka: the ISR has all acknowledged writes, and so has the ELR, the eligible leader replicas (KIP-966).

- A replica that leaves an ISR of minimal size moves to the ELR: nothing commits without it, so it keeps all writes. If
  its node restarts and has restored it, it moves on to `returned`. Both are emptied when the ISR has its minimal size.
- A new leader comes from the ISR, else the ELR, else the returned replicas. Transfers go only to members of the ISR.
- Without any of them the partition is lost. It restarts only after accepted data loss, in a new `reset_epoch`.
- Each change raises `version`; each change of leader, also to none, raises `epoch`.

A reassignment (`reassigned`) adds replicas first. It ends with the change after which the others are not needed
(`completed`): the last new replica joins the ISR, or a leader that has to leave transfers its leadership.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final, TypeAlias

from gimmal.cluster.table import COMPLETE, UNSYNCED, PartitionRow, ReturnedReplica
from gimmal.types import Incarnation

Choice: TypeAlias = Callable[[Sequence[str]], str]
"""Chooses a leader from a non-empty list of node names."""

_EPOCHS_LOST_MAX: Final = 2**16
"""A corrupt registration must not use up the epochs of a partition."""


def min_in_sync(row: PartitionRow) -> int:
    """Return the minimal size of the ISR: more than half of the replicas. Nothing commits with fewer."""
    return len(row.replicas) // 2 + 1


def without_failed(row: PartitionRow, failed: Collection[Incarnation]) -> PartitionRow:
    """Return the row after nodes have failed. If they leave too few in sync, all of them move to the ELR."""
    left = tuple(member for member in row.in_sync if member in failed)
    in_sync = tuple(member for member in row.in_sync if member not in failed)
    return settled(row._replace(in_sync=in_sync, eligible=(*row.eligible, *left)))


def with_restarted(row: PartitionRow, older: Incarnation, replica: ReturnedReplica | None) -> PartitionRow:
    """Return the row after a failed node has restarted. `replica` was restored from its disk; None: it is empty.

    A replica that was incomplete before the restart stays so.
    """
    states = [known.state for known in row.returned if known.incarnation == older]
    returned = tuple(known for known in row.returned if known.incarnation != older)
    if replica is not None and (states or older in row.eligible):
        returned = (*returned, replica._replace(state=max([replica.state, *states])))
    eligible = tuple(member for member in row.eligible if member != older)
    return row._replace(eligible=eligible, returned=returned)


def after_epoch(row: PartitionRow, epoch: int) -> PartitionRow:
    """Return the row after a restored replica has shown an entry of an epoch. The next leader gets a later one.

    The row has an earlier epoch only if the meta group has forgotten decisions. The epochs of a log must not decrease.
    """
    return (
        row._replace(epoch=epoch) if row.leader is None and row.epoch < epoch <= row.epoch + _EPOCHS_LOST_MAX else row
    )


def settled(row: PartitionRow) -> PartitionRow:
    """Return the row with a valid ELR and valid returned replicas.

    They are empty if the ISR has its minimal size, because writes commit without them, and never have members of the
    ISR.
    """
    if len(row.in_sync) >= min_in_sync(row):
        return row._replace(eligible=(), returned=())
    return row._replace(
        eligible=tuple(member for member in row.eligible if member not in row.in_sync),
        returned=tuple(replica for replica in row.returned if replica.incarnation not in row.in_sync),
    )


def with_leader(
    row: PartitionRow, may_lead: Collection[str], choose: Choice, *, awaits_displaced: bool
) -> PartitionRow:
    """Return the row with a new leader, or without a leader if no replica in `may_lead` can lead.

    `may_lead` has the names of the nodes that are not fenced. `awaits_displaced` says that a data directory with all
    writes may still come back, although the row no longer lists it.
    """
    for candidates in (row.in_sync, row.eligible):
        names = [member.name for member in candidates if member.name in may_lead]
        if names:
            leader = choose([name for name in names if name not in row.removing] or names)
            (member,) = (member for member in candidates if member.name == leader)
            in_sync = row.in_sync if member in row.in_sync else in_order(row, (*row.in_sync, member))
            return settled(row._replace(leader=leader, epoch=row.epoch + 1, in_sync=in_sync))
    if row.leader is not None:
        row = row._replace(leader=None, epoch=row.epoch + 1)
    if awaits_displaced and not _are_enough_back(row, may_lead):
        return row
    return _with_returned_leader(row, may_lead, choose)


def _with_returned_leader(row: PartitionRow, may_lead: Collection[str], choose: Choice) -> PartitionRow:
    """Return a row without a leader after an election among the returned replicas, if all of them are alive.

    The others may have more than the table says: a data directory that has gone back takes decisions of the meta group
    with it. `ELECT_RETURNED` ends the wait for them.
    """
    is_all = not row.eligible and all(replica.name in may_lead for replica in row.returned)
    return with_best_returned(row, may_lead, choose) if is_all else row


def with_best_returned(row: PartitionRow, may_lead: Collection[str], choose: Choice) -> PartitionRow:
    """Return a row without a leader with its best returned replica as leader; unchanged if that needs an operator.

    A complete replica has all acknowledged writes, and so has the one with the greatest end. Without a complete one,
    the writes that were not synced are given up.
    """
    best = most_complete(row, may_lead, choose)
    if best is None:
        return row
    if any(replica.state == COMPLETE for replica in row.returned if replica.name in may_lead):
        return settled(row._replace(leader=best.name, epoch=row.epoch + 1, in_sync=(best.incarnation,)))
    return with_unclean_leader(row, best.incarnation) if best.state == UNSYNCED else row


def most_complete(row: PartitionRow, may_lead: Collection[str], choose: Choice) -> ReturnedReplica | None:
    """Return the live returned replica with the greatest end, or None if there is none."""
    alive = {replica.name: replica for replica in row.returned if replica.name in may_lead}
    if not alive:
        return None
    greatest = max((replica.end, -replica.state) for replica in alive.values())
    return alive[choose([name for name, replica in alive.items() if (replica.end, -replica.state) == greatest])]


def may_end_wait(row: PartitionRow, may_lead: Collection[str]) -> bool:
    """Return whether a partition without a leader can continue without the replicas that are not back."""
    if row.leader is not None or not _are_enough_back(row, may_lead):
        return False
    return with_best_returned(row, may_lead, min).leader is not None


def _are_enough_back(row: PartitionRow, may_lead: Collection[str]) -> bool:
    """Return whether as many replicas can be compared as commit a write: an older copy of a log looks complete."""
    return sum(replica.name in may_lead for replica in row.returned) >= min_in_sync(row)


def started_empty(row: PartitionRow, leader: Incarnation) -> PartitionRow:
    """Return a lost row that restarts with an empty replica as its leader."""
    assert row.is_lost, "only a lost partition may start empty"
    return with_unclean_leader(row, leader)._replace(survivor="")


def with_unclean_leader(row: PartitionRow, leader: Incarnation) -> PartitionRow:
    """Return a row without a leader after an unclean election: the new leader may lack acknowledged writes."""
    assert row.leader is None, "an unclean election needs a partition without a leader"
    epoch = row.epoch + 1
    reset = row._replace(reset_epoch=epoch, survivor=leader.name, eligible=(), returned=())
    return reset._replace(leader=leader.name, epoch=epoch, in_sync=(leader,))


def transferred(row: PartitionRow, target: str) -> PartitionRow:
    """Return the row after its leadership was transferred to another member of the ISR."""
    assert target in [member.name for member in row.in_sync], "the new leader must be in sync"
    return row._replace(leader=target, epoch=row.epoch + 1)


def with_in_sync(row: PartitionRow, in_sync: Collection[Incarnation]) -> PartitionRow:
    """Return the row with the ISR that its leader has requested. Removed members may move to the ELR."""
    removed = [member for member in row.in_sync if member not in in_sync]
    eligible = (*row.eligible, *removed) if len(in_sync) < min_in_sync(row) else row.eligible
    return settled(row._replace(in_sync=in_order(row, in_sync), eligible=eligible))


def reassigned(row: PartitionRow, names: tuple[str, ...], departed: frozenset[str]) -> PartitionRow:
    """Return the row on its way to replicas on the nodes `names`. It is unchanged if it would drop a needed replica.

    `departed` are the nodes that have lost their replica in the present epoch. If one of them returns, a new epoch
    begins with the same leader: the leader may have missed the removal, and would count on entries that were deleted.
    """
    if row.is_lost:
        return row._replace(replicas=names, adding=(), removing=())
    adding = tuple(name for name in names if name not in row.replicas)
    dropped = [name for name in row.adding if name not in adding]
    if dropped and not _may_drop(row, dropped, len(names)):
        return row
    epoch = row.epoch + (not departed.isdisjoint(adding))
    removing = tuple(name for name in row.replicas if name not in names)
    return _without(row, dropped)._replace(epoch=epoch, adding=adding, removing=removing)


def completed(row: PartitionRow) -> PartitionRow:
    """Return the row with the replicas of its reassignment only, if they can continue without the others."""
    if not row.is_moving or not _may_complete(row):
        return row
    return settled(_without(row, row.removing)._replace(replicas=row.target, adding=(), removing=()))


def with_second_replica(row: PartitionRow) -> PartitionRow:
    """Return the row of a partition that grows from one replica, with the new ones in sync as regular replicas.

    That raises `min_in_sync` above one before the slowest copy has finished. Otherwise a failure of the first replica
    would leave a new one to commit alone, and the loss of that one disk would lose the partition.
    """
    if len(row.replicas) > 1 or len(row.target) < 2 or len(row.in_sync) < 2:
        return row
    joined = tuple(member.name for member in row.in_sync if member.name in row.adding)
    adding = tuple(name for name in row.adding if name not in joined)
    return row._replace(replicas=(*row.replicas, *joined), adding=adding)


def awaits_transfer(row: PartitionRow) -> bool:
    """Return whether a reassignment waits only for its leader, which loses its replica when it hands over."""
    return row.leader in row.removing and _is_target_in_sync(row)


def _may_complete(row: PartitionRow) -> bool:
    return row.leader in row.target and _is_target_in_sync(row)  # the end of a reassignment never changes the leader


def _is_target_in_sync(row: PartitionRow) -> bool:
    in_sync = [member.name for member in row.in_sync]
    staying = [name for name in in_sync if name in row.target]
    before = [name for name in in_sync if name in row.replicas]
    return (
        all(name in in_sync for name in row.adding)  # not all replicas: one that lags does not block it
        and len(staying) >= len(row.target) // 2 + 1
        and len(staying) >= min(len(row.target), len(before))
    )


def _may_drop(row: PartitionRow, added: Collection[str], target_count: int) -> bool:
    """Return whether new replicas can be given up for a target of `target_count` others.

    A majority of the target counts too. Else a partition that grows from one replica would lose its only second one,
    although its leader may have failed already.
    """
    in_sync = [member for member in row.in_sync if member.name not in added]
    return (
        row.leader not in added
        and len(in_sync) >= min(len(row.in_sync), max(min_in_sync(row), target_count // 2 + 1))
        and not any(member.name in added for member in row.eligible)
        and not any(replica.name in added for replica in row.returned)
    )


def _without(row: PartitionRow, names: Collection[str]) -> PartitionRow:
    return row._replace(
        in_sync=tuple(member for member in row.in_sync if member.name not in names),
        eligible=tuple(member for member in row.eligible if member.name not in names),
        returned=tuple(replica for replica in row.returned if replica.name not in names),
    )


def in_order(row: PartitionRow, members: Collection[Incarnation]) -> tuple[Incarnation, ...]:
    """Return members in the order of the row's replicas, so that equal sets make equal rows."""
    assigned = row.assigned
    return tuple(sorted(members, key=lambda member: assigned.index(member.name) if member.name in assigned else -1))
