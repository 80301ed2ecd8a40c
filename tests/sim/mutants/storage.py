"""Mutants of stored replicas: what the disk gets, and which replica leads after a failure of all nodes."""

from collections.abc import Callable
from typing import Any, Final

from gimmal.cluster.meta import rows
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import ReturnedReplica
from gimmal.replication.disk_stream import DiskStream
from gimmal.replication.leader_state import LeaderState
from gimmal.replication.replica import Replica
from tests.sim.mutants.mutant import Mutant, always
from tests.unit.cluster.meta import (
    test_displaced_replicas as displaced,
    test_replaced_disk as replaced,
    test_returned_replicas as returned,
)
from tests.unit.node.storage import test_slow_disks, test_stored_node


def _replies_at_once(original: Any) -> Any:
    return lambda disk, replies: list(replies)


def _commits_without_disk(original: Any) -> Any:
    def committed(leader_state: LeaderState, last: int) -> int:
        disk, leader_state.disk = leader_state.disk, None
        commit: int = original(leader_state, last)
        leader_state.disk = disk
        return commit

    return committed


def _continues_unknown_replica(original: Any) -> Any:
    def open_replica(disk: DiskStream, partition: int, *arguments: Any) -> Replica:
        replica: Replica = original(disk, partition, *arguments)
        if replica.disk is not None and replica.disk.next == 0:
            replica.disk.next = 1
        return replica

    return open_replica


def _keeps_truncated(original: Any) -> Any:
    return lambda replica, seq: original(replica, seq) if seq < 0 else None


def _elects(choice: Callable[[ReturnedReplica], Any]) -> Callable[[Any], Any]:
    """Return a change that elects the returned replica for which `choice` is greatest."""

    def changed(original: Any) -> Any:
        def most_complete(row: Any, may_lead: Any, choose: Any) -> ReturnedReplica | None:
            return max((replica for replica in row.returned if replica.name in may_lead), key=choice, default=None)

        return most_complete

    return changed


def _one_is_enough(original: Any) -> Any:
    def with_returned_leader(row: Any, may_lead: Any, choose: Any) -> Any:
        eligible, returned = row.eligible, [replica for replica in row.returned if replica.name in may_lead]
        if not returned:
            return row
        found = original(row._replace(eligible=(), returned=tuple(returned[:1])), may_lead, choose)
        return found._replace(eligible=eligible)

    return with_returned_leader


def _ignores_displaced(original: Any) -> Any:
    return lambda *arguments, awaits_displaced: original(*arguments, awaits_displaced=False)


def _as_replaced(original: Any) -> Any:
    return lambda state, partition, replica: original(state, partition, replica._replace(is_replaced=True))


def _keeps_its_place(original: Any) -> Any:
    def with_restarted(row: Any, older: Any, replica: ReturnedReplica | None) -> Any:
        found = original(row, older, replica)
        if replica is None or older not in row.eligible:
            return found
        return found._replace(eligible=(*found.eligible, replica.incarnation), returned=row.returned)

    return with_restarted


def _stays_returned(original: Any) -> Any:
    return lambda row: original(row)._replace(returned=row.returned)


STORAGE: Final = (
    Mutant(
        "reply before the disk has the entries",
        ((DiskStream, "delay", _replies_at_once),),
        test=test_slow_disks.test_a_follower_acknowledges_an_entry_only_when_its_disk_has_it,
    ),
    Mutant(
        "commit without the leader's disk",
        ((LeaderState, "committed", _commits_without_disk),),
        test=test_stored_node.test_nothing_is_confirmed_or_read_before_it_is_on_the_disk,
    ),
    Mutant("new replica continues an earlier one on the disk", ((DiskStream, "open", _continues_unknown_replica),)),
    Mutant("truncated entries stay on the disk", ((Replica, "_mark_unstored_after", _keeps_truncated),)),
    Mutant(
        "longest restored log leads",
        ((rows, "most_complete", _elects(lambda replica: replica.last)),),
        test=returned.test_a_later_epoch_counts_more_than_more_entries,
    ),
    Mutant(
        "first restored replica leads",
        ((rows, "most_complete", _elects(lambda replica: -replica.number)),),
        test=returned.test_the_replica_with_the_greatest_end_leads_after_a_restart_of_all_nodes,
    ),
    Mutant(
        "one restored replica is enough",
        ((rows, "_with_returned_leader", _one_is_enough),),
        test=returned.test_the_replica_with_the_greatest_end_leads_after_a_restart_of_all_nodes,
    ),
    Mutant(
        "restored replica stays eligible",
        ((rows, "with_restarted", _keeps_its_place),),
        test=returned.test_the_wait_for_the_last_replica_ends_without_a_loss,
    ),
    Mutant(
        "restored replica counts after later commits",
        ((rows, "settled", _stays_returned),),
        test=returned.test_returned_replicas_do_not_count_when_writes_commit_without_them,
    ),
    Mutant(
        "displaced replica is forgotten",
        ((MetaState, "displace", always(None)),),
        test=displaced.test_a_single_replica_on_a_disk_does_not_start_empty_and_returns_with_its_directory,
    ),
    Mutant(
        "restored replica leads without a comparison with a displaced one",
        ((rows, "with_leader", _ignores_displaced),),
        test=displaced.test_a_restored_log_waits_for_a_displaced_one_that_may_be_longer,
    ),
    Mutant(
        "old copy of a directory counts as a replaced disk",
        ((MetaState, "displace", _as_replaced),),
        test=replaced.test_an_old_copy_is_no_new_disk,
    ),
)
