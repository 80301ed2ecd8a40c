"""Mutants of replication and snapshots: each necessary rule, disabled.

A mutant replaces functions of the product. Each rule also has a transcript whose output differs without it. Some
rules are hardly ever needed in schedules:

- A replica accepts no entries while it is not listed in the table. This matters only when replicas move.
- Only a registered incarnation may join the ISR. Acknowledgements are counted by incarnation in any case.
- A repeated request has no effect. Its epoch and version already prevent that, unless the row is unchanged.
- All required replicas confirm a read. A wrong confirmation needs two missing replicas.
"""

from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final
from weakref import WeakKeyDictionary

from gimmal.cluster.meta import command_table, commands as meta_commands, partition_commands, rows
from gimmal.cluster.meta.commands import Restored
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import NodeRow
from gimmal.replication import replica_manager, verify_leader
from gimmal.replication.alter_partition import AlterPartitionQueue
from gimmal.replication.append_pipeline import AppendPipeline
from gimmal.replication.follower import FollowerHandler
from gimmal.replication.leader_state import LeaderState
from gimmal.replication.log import Log
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.replication.snapshot_transfer import IncomingSnapshot, OutgoingSnapshot, SnapshotSender
from gimmal.replication.verify_leader import LeaderVerifier
from gimmal.types import Incarnation
from tests.changes import Change
from tests.sim.cluster import network
from tests.sim.cluster.timing import test_narrow_links as narrow_links
from tests.sim.mutants.mutant import Mutant, always
from tests.sim.violation import RECOVERY
from tests.unit.replication import (
    test_freed_entries,
    test_replica_manager_catch_up as catch_up,
    test_replication_rules,
    test_snapshot_transfer,
    test_verify_leader,
)

# -- commit ---------------------------------------------------------------------------------------------------------


def _count_below_least(original: Any) -> Any:
    def count_on(leader_state: LeaderState) -> None:
        original(leader_state)
        leader_state.can_commit = True

    return count_on


def _count_in_sync_only(original: Any) -> Any:
    def count_on(leader_state: LeaderState) -> None:
        proposal, leader_state.pending_isr = leader_state.pending_isr, None
        original(leader_state)
        leader_state.pending_isr = proposal

    return count_on


def _settled_by_any_answer(original: Any) -> Any:
    return lambda alter_queue, version: original(alter_queue, 1 << 60)


def _refused_whatever_the_row(original: Any) -> Any:
    def on_refused(leader_state: LeaderState, version: int) -> None:
        if leader_state.pending_isr is not None and leader_state.pending_isr.version == version:
            leader_state.pending_isr = None
            leader_state._update_required_acks()

    return on_refused


def _may_join_without_noop(original: Any) -> Any:
    def may_join(leader_state: LeaderState, progress: Any, commit: int) -> bool:
        epoch_start, leader_state.epoch_start = leader_state.epoch_start, -1
        answer: bool = original(leader_state, progress, commit)
        leader_state.epoch_start = epoch_start
        return answer

    return may_join


def _matches_kept(original: Any) -> Any:
    def see(replica: Replica, *arguments: Any) -> Any:
        before = replica.leader_state
        if before is not None:
            _last_leading[replica.me, replica.partition] = before
        result = original(replica, *arguments)
        kept = _last_leading.get((replica.me, replica.partition))
        if replica.leader_state is not None and replica.leader_state is not before and kept is not None:
            for progress in replica.leader_state.followers:
                known = kept.followers_by_member.get(progress.member)
                if known is not None and known.match >= 0:
                    progress.on_acknowledged(known.match)
        return result

    _last_leading: dict[tuple[Incarnation, int], LeaderState] = {}
    return see


def _frees_whole_log(original: Any) -> Any:
    def free_unneeded(replica: Replica) -> None:
        commit, replica.commit = replica.commit, replica.log.last
        original(replica)
        replica.commit = commit

    return free_unneeded


# -- following ------------------------------------------------------------------------------------------------------


def _follows_any_epoch(original: Any) -> Any:
    def follows(replica: Replica, leader: Incarnation, epoch: int) -> bool:
        return replica.view is not None and replica.leader_state is None

    return follows


def _follows_unlisted(original: Any) -> Any:
    def follows(replica: Replica, leader: Incarnation, epoch: int) -> bool:
        view = replica.view
        return view is not None and view.epoch == epoch and view.leader == leader

    return follows


def _base_without_epoch(original: Any) -> Any:
    def last_common(log: Log, history: Any) -> int | None:
        common: int | None = original(log, history)
        if common is None and history[-1][1] >= log.base:
            return log.base  # although the epoch of its entry is unknown
        return common

    return last_common


def _align_any_base(original: Any) -> Any:
    def align(replica: Replica, seq: int, epoch: int) -> bool:
        known = replica.log.epoch_at(seq)
        return bool(original(replica, seq, epoch if known is None else known))

    return align


def _one_less(original: Any) -> Any:
    def last_common(log: Log, history: Any) -> int | None:
        common: int | None = original(log, history)
        return common if common is None else max(log.base, common - 1)

    return last_common


# -- past defects ---------------------------------------------------------------------------------------------------


def _numbered_anew(_: Any) -> Any:
    def stream_to(copies: ReplicaManager, member: Incarnation) -> AppendPipeline:
        return copies._pipelines.get(member) or copies._pipelines.setdefault(member, AppendPipeline(member, count(1)))

    return stream_to


def _copied_when_ready(next_to_start: Any) -> Any:
    def when_ready(sender: SnapshotSender, now: float) -> Any:
        progress = next_to_start(sender, now)
        return progress if progress and sender._queued_snapshots[progress.member][progress].replica.is_ready else None

    return when_ready


def _any_other(_: Any) -> Any:
    return lambda incoming, chunk: not incoming.is_of(chunk)


def _aligned_is_enough(original: Any) -> Any:
    def align(replica: Replica, seq: int, epoch: int) -> bool:
        is_aligned = replica.aligned_epoch == replica.epoch
        return is_aligned or bool(original(replica, seq, epoch))

    return align


def _ended_when_sent(original: Any) -> Any:
    def messages(transfers: SnapshotSender, now: float) -> Any:
        found = original(transfers, now)
        end(transfers, now)
        return found

    end = SnapshotSender._cancel_obsolete_snapshots
    return messages


def _lost_after_timeout(original: Any) -> Any:
    def tick(pipeline: AppendPipeline, now: float) -> Any:
        if pipeline._ack_deadline_s <= now and pipeline._unacked_probe_number is None:
            for message in pipeline._in_flight.values():
                pipeline._queue_for_resend(message.items)
                message.items = []
        return original(pipeline, now)

    return tick


def _chunks_lost_after_timeout(original: Any) -> Any:
    return lambda snapshot, last_acked_sent_at_s, now: original(snapshot, inf, now)


def _without_time_for_bytes(_: Any) -> Any:
    return lambda pipeline, now: now - pipeline.unacked_since_s


_LARGE_WRITES: Final = partial(narrow_links.test_large_values_travel_once_and_do_not_change_the_table, 100, 8)
_LARGE_SNAPSHOTS: Final = partial(narrow_links.test_a_node_that_catches_up_gets_its_data_once, 100, is_in_logs=False)
_TOO_SLOW: Final = narrow_links.test_a_value_travels_once_and_its_leader_stays_on_a_link_that_is_too_slow_for_the_isr

# -- the meta group -------------------------------------------------------------------------------------------------


def _reborn_in(name_of_set: str) -> tuple[Change, ...]:
    """Give a restarted node the places of its previous incarnation in the ISR or ELR."""
    places: WeakKeyDictionary[MetaState, dict[str, frozenset[int]]] = WeakKeyDictionary()

    def partitions_of(state: MetaState, member: Incarnation) -> frozenset[int]:
        return frozenset(
            partition for partition, row in enumerate(state.partitions) if member in getattr(row, name_of_set)
        )

    def remembered(original: Any) -> Any:
        def leave(state: MetaState, index: int, failed: frozenset[Incarnation]) -> None:
            for member in failed:
                places.setdefault(state, {})[member.name] = partitions_of(state, member)
            original(state, index, failed)

        return leave

    def kept(original: Any) -> Any:
        def replace_replicas(state: MetaState, index: int, known: NodeRow, restored: Restored) -> None:
            older, newer = Incarnation(known.name, known.incarnation), Incarnation(known.name, index)
            partitions = places.get(state, {}).get(known.name, frozenset()) | partitions_of(state, older)
            original(state, index, known, restored)
            for partition in sorted(partitions):
                row = state.partitions[partition]
                members = rows.in_order(row, (*getattr(row, name_of_set), newer))
                changes: dict[str, Any] = {name_of_set: members}
                state.write(index, partition, rows.settled(row._replace(**changes)))

        return replace_replicas

    return (MetaState, "leave", remembered), (meta_commands, "_replace_replicas", kept)


def _never_emptied(original: Any) -> Any:
    def settled(row: Any) -> Any:
        return row._replace(eligible=tuple(member for member in row.eligible if member not in row.in_sync))

    return settled


def _alive_in_any_life(original: Any) -> Any:
    return lambda state, member: original(state, Incarnation(member.name, state.nodes[member.name].incarnation))


def _numbers_forgotten(original: Any) -> Any:
    def alter_isr(state: MetaState, index: int, command: Any) -> Any:
        state.last_request_by_leader.clear()
        return original(state, index, command)

    return alter_isr


def _ready(original: Any) -> Any:
    return property(lambda replica: replica.leader_state is not None)


def _only_for_replicas(original: Any) -> Any:
    def reply_to(message: Any, replicas: dict[int, Replica]) -> Any:
        reply = original(message, replicas)
        return replace(reply, refused=tuple(partition for partition in reply.refused if partition in replicas))

    return reply_to


def _confirmed_at_once(_: Any) -> Any:
    return lambda leader_verifier, replica, ticket: leader_verifier._reads_to_serve.append(ticket)


def _confirmed_by_one(original: Any) -> Any:
    """Confirm after the first reply: with the leader, that is half of five replicas."""

    def on_confirmed(leader_verifier: LeaderVerifier, message: Any, member: Incarnation) -> None:
        current = leader_verifier._rounds.get(message.number)
        for partition, verification in current.verifications.items() if current is not None else ():
            if member in verification.missing and partition not in message.refused:
                verification.missing = {member: None}
        original(leader_verifier, message, member)

    return on_confirmed


def _chunks_lost_by_a_guess(original: Any) -> Any:
    def align(following: FollowerHandler, replica: Replica, seq: int, seq_epoch: int) -> None:
        original(following, replica, seq, seq_epoch)
        if replica in following._unaligned_replicas:
            following._incoming_snapshots.pop(replica.partition, None)

    return align


REPLICATION: Final = (
    Mutant(
        "commit below minISR",
        ((LeaderState, "_update_required_acks", _count_below_least),),
        "replication_below_min_isr",
    ),
    Mutant(
        "restarted replica kept in the ELR",
        _reborn_in("eligible"),
        "replication_restart_in_elr",
    ),
    Mutant(
        "restarted replica kept in the ISR",
        _reborn_in("in_sync"),
        "replication_restart",
    ),
    Mutant(
        "read before the no-op has committed",
        ((Replica, "is_ready", _ready),),
        "replication_read_before_noop",
    ),
    Mutant(
        "pending ISR members not counted",
        ((LeaderState, "_update_required_acks", _count_in_sync_only),),
        "replication_max_isr",
    ),
    Mutant(
        "pending ISR dropped after any refusal",
        (
            (AlterPartitionQueue, "settled", _settled_by_any_answer),
            (LeaderState, "on_refused", _refused_whatever_the_row),
        ),
        "replication_max_isr_refused",
    ),
    Mutant(
        "ELR never emptied",
        ((rows, "settled", _never_emptied),),
        "replication_elr_cleared",
    ),
    Mutant(
        "no epoch fence on append",
        ((Replica, "follows", _follows_any_epoch),),
        "replication_epoch_fence",
    ),
    Mutant(
        "read without a lease not confirmed",
        ((LeaderVerifier, "verify", _confirmed_at_once),),
        "replication_stale_read",
    ),
    Mutant(
        "ISR joined before the epoch start offset",
        ((LeaderState, "may_join", _may_join_without_noop),),
        "replication_join_before_noop",
    ),
    Mutant(
        "match index kept in a new epoch",
        ((Replica, "apply_partition_state", _matches_kept),),
        "replication_ack_of_old_epoch",
        detected_by=(RECOVERY,),
    ),
    Mutant(
        "read confirmed by half of the ISR",
        ((LeaderVerifier, "on_confirmed", _confirmed_by_one),),
        "replication_read_quorum",
        is_rare=True,
    ),
    Mutant(
        "no incarnation check on ISR expansion",
        ((MetaState, "is_alive", _alive_in_any_life),),
        "replication_join_of_old_incarnation",
        is_rare=True,
    ),
    Mutant(
        "no deduplication of ISR requests",
        ((command_table.COMMANDS[partition_commands.ALTER_ISR], "handler", _numbers_forgotten),),
        "replication_duplicate_isr_request",
        is_rare=True,
    ),
    Mutant(
        "uncommitted entries freed",
        ((Replica, "free_unneeded", _frees_whole_log),),
        "replication_free",
        test=test_freed_entries.test_uncommitted_entries_are_not_freed,
    ),
)

SNAPSHOTS: Final = (
    Mutant(
        "append accepted by an unlisted replica",
        ((Replica, "follows", _follows_unlisted),),
        "replication_fenced_follower",
        is_rare=True,
    ),
    Mutant(
        "log base without its epoch",
        ((Log, "last_common", _base_without_epoch), (Replica, "align", _align_any_base)),
        "replication_base_epoch",
    ),
    Mutant(
        "mixed snapshot chunks",
        ((IncomingSnapshot, "is_of", always(True)), (IncomingSnapshot, "is_before", always(False))),
        "replication_mixed_chunks",
    ),
)

MISSING_ONCE: Final = (
    Mutant(
        "logs aligned below the last common entry",
        ((Log, "last_common", _one_less),),
        detected_by=(RECOVERY,),  # a follower refuses to truncate committed entries
    ),
    Mutant(
        "append numbers reused",
        ((ReplicaManager, "_pipeline_to", _numbered_anew),),
        test=catch_up.test_an_acknowledgement_from_before_a_follower_was_fenced_is_ignored,
    ),
    Mutant(
        "no snapshot from a leader without followers",
        ((SnapshotSender, "_most_urgent_queued_follower", _copied_when_ready),),
        "replication_snapshot_before_noop",
        detected_by=(RECOVERY,),
    ),
    Mutant(
        "late chunks restart a snapshot",
        ((IncomingSnapshot, "is_before", _any_other),),
        test=test_snapshot_transfer.test_a_late_chunk_of_an_earlier_snapshot_is_recognized,
    ),
    Mutant(
        "late alignment discards snapshot chunks",
        ((FollowerHandler, "_align", _chunks_lost_by_a_guess),),
        test=catch_up.test_a_late_alignment_append_does_not_restart_a_snapshot,
    ),
    Mutant(
        "lagging follower sends no reply",
        ((Replica, "align", _aligned_is_enough),),
        test=catch_up.test_a_follower_that_is_unfenced_while_it_catches_up_is_aligned_again,
        detected_by=(RECOVERY,),
    ),
    Mutant(
        "abandoned snapshot retried one turn later",
        ((SnapshotSender, "messages", _ended_when_sent), (SnapshotSender, "_cancel_obsolete_snapshots", always(None))),
        test=test_replication_rules.test_a_snapshot_older_than_the_log_is_restarted_in_the_same_turn,
    ),
    Mutant(
        "leader confirmed by a node without the replica",
        ((verify_leader, "reply_to", _only_for_replicas), (replica_manager, "reply_to", _only_for_replicas)),
        test=test_verify_leader.test_a_node_whose_replica_has_moved_away_confirms_no_leader,
    ),
    Mutant("entries resent after a timeout", ((AppendPipeline, "tick", _lost_after_timeout),), test=_LARGE_WRITES),
    Mutant(
        "chunks resent after a timeout",
        ((OutgoingSnapshot, "resend", _chunks_lost_after_timeout),),
        test=_LARGE_SNAPSHOTS,
    ),
    Mutant("no time for large Appends", ((AppendPipeline, "delay_s", _without_time_for_bytes),), test=_LARGE_WRITES),
    Mutant(
        "leadership transferred during a large copy",
        ((ReplicaManager, "is_copying_large_value", always(False)),),
        test=partial(narrow_links.test_a_suggested_transfer_waits_while_a_large_value_is_copied, is_in_logs=False),
    ),
    Mutant("signs of life ignored", ((AppendPipeline, "on_sign_of_life", always(None)),), test=_TOO_SLOW),
    Mutant("heartbeats behind entries", ((network, "BULK", lambda _: frozenset()),), test=_TOO_SLOW),
)
