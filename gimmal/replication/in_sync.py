"""Decides when a leader asks the meta group to add a follower to the in-sync replicas (ISR), or to remove one.

A follower joins when it has caught up. It leaves when its acknowledgements are overdue, when its log has diverged, or
when the meta group considers its node slow. `LeaderState` says whether a change is safe, and what commits wait for
until the meta group has decided.
"""

from collections.abc import Callable

from gimmal.replication.alter_partition import AlterPartitionQueue
from gimmal.replication.append_pipeline import AppendPipeline
from gimmal.replication.cut_off import CutOffLeaders
from gimmal.replication.leader_state import LeaderState, Progress
from gimmal.replication.replica import Replica
from gimmal.types import Incarnation


def _is_overdue(pipeline: AppendPipeline, disk_wait_s: float, now_s: float) -> bool:
    return pipeline.delay_s(now_s) > max(pipeline.slow_after_s(), disk_wait_s) + pipeline.extra_s


class InSyncRules:
    """Queues the ISR changes of `replicas`, which their owner changes in place, in `alter_queue`.

    `schedule_review` asks the owner to call `review` for each follower of a replica in this turn. `overdue` has the
    followers whose acknowledgement is overdue.
    """

    def __init__(
        self, replicas: dict[int, Replica], alter_queue: AlterPartitionQueue, schedule_review: Callable[[Replica], None]
    ) -> None:
        self._replicas = replicas
        self._alter_queue = alter_queue
        self._schedule_review = schedule_review
        self.overdue: dict[Incarnation, None] = {}
        self._slow_nodes: tuple[Incarnation, ...] = ()
        self._cut_off_leaders = CutOffLeaders()

    def on_slow_nodes(self, slow: tuple[Incarnation, ...]) -> None:
        """Record which nodes the meta group considers slow. They are kept out of each ISR that does not need them."""
        before, self._slow_nodes = self._slow_nodes, slow
        self._schedule_review_for((*before, *slow))

    def review(self, replica: Replica, leader_state: LeaderState, progress: Progress) -> None:
        """Request to add a follower to the ISR of a partition, or to remove it, if either is due."""
        if progress not in leader_state.required_acks:
            self.expand(replica, leader_state, progress)
        # A follower that has diverged is still here if it could not be removed when its history arrived. It gets no
        # Append, so it never becomes overdue.
        elif progress.has_diverged or self._is_excluded_as_slow(leader_state, progress.member):
            self.shrink(replica, progress.member)

    def expand(self, replica: Replica, leader_state: LeaderState, progress: Progress) -> None:
        """Request to add a follower to the ISR if it may join."""
        if self._is_excluded_as_slow(leader_state, progress.member):
            return
        # In an idle partition, an unreachable follower still has all entries. Without this check, it would keep joining
        # and leaving the ISR.
        if progress.member not in self.overdue and leader_state.may_join(progress, replica.commit):
            self._propose(replica, (*leader_state.view.in_sync, progress.member))

    def shrink(self, replica: Replica, member: Incarnation) -> None:
        """Request to remove a follower from the ISR, if this node leads the partition and may do without it."""
        leader_state = replica.leader_state
        if leader_state is not None and leader_state.may_drop(member):
            self._propose(replica, tuple(other for other in leader_state.view.in_sync if other != member))

    def _propose(self, replica: Replica, in_sync: tuple[Incarnation, ...]) -> None:
        leader_state = replica.leader_state
        assert leader_state is not None, "only a leader requests ISR changes"
        leader_state.propose(in_sync)
        self._alter_queue.request_isr(replica.partition, leader_state.view.epoch, leader_state.view.version, in_sync)

    def _is_excluded_as_slow(self, leader_state: LeaderState, member: Incarnation) -> bool:
        """Return whether a follower should be kept out of the ISR, because the meta group considers its node slow.

        A slow follower is not excluded if the partition needs it. That is the case if a move waits for the follower, or
        if too few healthy replicas are in sync to commit without it.
        """
        view = leader_state.view
        if member not in self._slow_nodes or member.name in view.awaited:
            return False
        well = [other for other in view.in_sync if other not in self._slow_nodes and other not in self.overdue]
        return len(well) >= view.min_in_sync

    def is_responsive(self, member: Incarnation) -> bool:
        """Return whether a lagging follower replies so promptly that it is worth slowing down writes for it."""
        return member not in self.overdue and member not in self._slow_nodes

    # -- overdue followers --------------------------------------------------------------------------------------------

    def check(self, pipelines: dict[Incarnation, AppendPipeline], disk_wait_s: float, now_s: float) -> None:
        """Find the followers whose acknowledgement is overdue, and ask to remove them from the ISRs.

        Also tell `CutOffLeaders` which of these followers are silent, because this node may have to give up partitions.
        `disk_wait_s` is the time that a follower may need to store an Append.
        """
        overdue = [member for member, pipeline in pipelines.items() if _is_overdue(pipeline, disk_wait_s, now_s)]
        for member in [member for member in self.overdue if member not in overdue]:
            self._on_no_longer_overdue(member)
        for member in overdue:
            self.overdue[member] = None
            for replica in self._replicas.values():
                self.shrink(replica, member)
        if overdue and self._slow_nodes:
            self._schedule_review_for(self._slow_nodes)  # a slow follower is better than one that does not reply
        silent = [member for member in overdue if pipelines[member].is_silent(now_s)]
        self._cut_off_leaders.on_checked(silent)

    def on_acknowledged(self, pipeline: AppendPipeline, disk_wait_s: float, now_s: float) -> None:
        """Record that a follower has acknowledged an Append, and so may no longer be overdue."""
        if pipeline.member in self.overdue and not _is_overdue(pipeline, disk_wait_s, now_s):
            self._on_no_longer_overdue(pipeline.member)

    def _on_no_longer_overdue(self, member: Incarnation) -> None:
        """Record that a follower acknowledges in time again, and check whether it may rejoin the ISRs.

        Normally the leader checks a partition when the follower acknowledges new entries of that partition. An idle
        partition has no new entries, so the follower would never rejoin its ISR. This method therefore schedules the
        check for all partitions of the follower.
        """
        del self.overdue[member]
        self._cut_off_leaders.on_heard(member)
        self._schedule_review_for((member,))

    def _schedule_review_for(self, members: tuple[Incarnation, ...]) -> None:
        for member in members:
            for replica in self._replicas.values():
                if replica.is_followed_by(member):
                    self._schedule_review(replica)

    # -- leaders that are cut off -------------------------------------------------------------------------------------

    def take_cut_off(self, now_s: float) -> list[tuple[Replica, str]]:
        """Return (replica, next leader) for the leaderships to transfer now, because their followers are silent."""
        return self._cut_off_leaders.take(self._replicas.values(), now_s)

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has given up a leadership because of silent followers, and they are all still silent."""
        return self._cut_off_leaders.has_given_up

    def stalled(self) -> list[int]:
        """Return the partitions that this node leads, and that cannot commit because a follower is silent."""
        return sorted(
            [number for number, replica in self._replicas.items() if self._cut_off_leaders.is_stalled(replica)]
        )
