"""Tracks the followers that catch up with this leader, from their first progress until they have all commits.

Catching up is hard if one partition has most of the data and most of the writes, for example because it stores a busy
queue. The following rules let a follower catch up even in such a partition:

- **The log keeps what the follower needs**, within the limits of `gimmal.replication.catch_up.retention`.
- **Clients write at most half as fast as the follower receives.** At first, clients may write a certain amount without
  a limit. After that, the log may grow by one byte for every two bytes that the follower has received, and
  `gimmal.node.leader.throttle` delays any further writes. Writes are not delayed for a follower that makes no progress,
  or that replies too slowly to stay in the ISR.
- **Commits wait for the last round trip.** A follower joins the ISR when it has all commits. Under constant writes, a
  follower with a longer round trip than the others would always lack the latest commits. The leader therefore pauses
  its commits briefly, once it has sent all committed entries to the follower.
- **A follower that is fenced briefly continues where it was.** The leader keeps its `Progress` for
  `FENCED_CATCH_UP_KEPT_S`.
- **A follower that keeps refusing entries is aligned again**, because the leader's view of its log must be wrong.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from gimmal.replication.leader_state import LeaderState, Progress
from gimmal.replication.parameters import (
    COMMIT_PAUSE_MAX_S,
    FENCED_CATCH_UP_KEPT_S,
    PAUSE_COMMITS_AFTER_S,
    PAUSE_COMMITS_INTERVAL_MAX_S,
    RECEIVED_PER_WRITTEN,
    RESTART_AFTER_S,
    THROTTLE_WITHOUT_PROGRESS_S,
)
from gimmal.replication.replica import Replica
from gimmal.replication.snapshot_transfer import CatchUpRestarts, OutgoingSnapshot


class CatchUp:
    """The leader's record of one follower that is catching up with `replica`.

    The follower first receives `snapshot`, or only log entries if `snapshot` is None. It still needs the log entries
    after the entry `needs_after`. `state_bytes` is the memory that the partition had when the catch-up began.
    """

    def __init__(self, replica: Replica, progress: Progress, snapshot: OutgoingSnapshot | None, now_s: float) -> None:
        assert replica.leader_state is not None, "only a leader has followers"
        self.replica = replica
        self.leader_state: LeaderState = replica.leader_state
        self.progress = progress
        self.snapshot = snapshot  # None once it is installed
        self.needs_after = progress.match if snapshot is None else snapshot.base
        self.state_bytes = replica.engine.keys.footprint.size_bytes
        self.began_at_s = now_s
        self.refuses_since_s = inf
        self.fenced_since_s = inf
        self.commits_paused_since_s = inf
        self.next_commit_pause_at_s = now_s + PAUSE_COMMITS_AFTER_S
        self._last_progress_at_s = -inf
        # The value of `log.appended_bytes` above which the growth of the log counts as excess.
        self._excess_begins_at_bytes = replica.log.appended_bytes

    @property
    def excess_bytes(self) -> int:
        """How far the log has grown beyond the size that the follower's progress allows, in bytes.

        The log may grow by one byte for every two bytes that the follower receives. For example, if the follower has
        received 10 MB and clients have written 7 MB, the excess is 2 MB.
        """
        return self.replica.log.appended_bytes - self._excess_begins_at_bytes

    @property
    def is_over(self) -> bool:
        """Whether this catch-up is over: the epoch has ended, or the follower is in sync or needs a new snapshot."""
        if self.leader_state is not self.replica.leader_state:
            return True
        if self.snapshot is not None:
            return self.snapshot.is_cancelled
        return self.progress.is_installing or self.progress in self.leader_state.required_acks

    def is_moving(self, now_s: float) -> bool:
        """Return whether the follower has made progress recently. If not, writes are not slowed down for it."""
        storing_s = self.snapshot.storing_s if self.snapshot is not None else 0.0
        return now_s - self._last_progress_at_s < THROTTLE_WITHOUT_PROGRESS_S + storing_s

    def on_received(self, size_bytes: int, write_allowance_bytes: int, now_s: float) -> None:
        """Record that the follower has acknowledged another `size_bytes` of the snapshot or the log.

        This progress lowers `excess_bytes`, so that clients may write more.

        `write_allowance_bytes` is the limit for `excess_bytes`: above the limit, writes are delayed. If the follower
        had stopped making progress, any excess above the limit is first forgiven.
        """
        if not self.is_moving(now_s):
            # Forgive what was written while the follower made no progress. Otherwise the writers would now be stopped
            # for a long time.
            self._excess_begins_at_bytes += max(0, self.excess_bytes - write_allowance_bytes)
        self._excess_begins_at_bytes += size_bytes // RECEIVED_PER_WRITTEN
        self._last_progress_at_s = now_s


class CatchUpTracker:
    """Tracks the followers that are catching up in the partitions that this node leads. They are in `active`.

    Writes are throttled so that these followers can catch up, but clients first get a head start.
    `write_allowance_bytes` is the total size of the head start. Each follower in `active` has an equal share of it,
    which applies to the writes to that follower's partition.

    `on_changed(replica, now_s)` is called when a replica may have entries to commit or to send.
    """

    def __init__(
        self,
        write_allowance_bytes: int,
        catch_up_restarts: CatchUpRestarts,
        on_changed: Callable[[Replica, float], None],
    ) -> None:
        self.active: Final[dict[Progress, CatchUp]] = {}
        self._total_write_allowance_bytes = write_allowance_bytes
        self._catch_up_restarts = catch_up_restarts
        self._on_changed = on_changed

    @property
    def _allowance_per_follower_bytes(self) -> int:
        return self._total_write_allowance_bytes // len(self.active)

    def follower_to_wait_for(self, replica: Replica, now_s: float) -> str:
        """Return the name of a lagging follower for which the partition's writes must wait now, or an empty string."""
        for progress in replica.leader_state.followers if replica.leader_state is not None else ():
            catch_up = self.active.get(progress)
            if (
                catch_up is not None
                and catch_up.excess_bytes > self._allowance_per_follower_bytes
                and catch_up.is_moving(now_s)
            ):
                return progress.member.name
        return ""

    # -- events -----------------------------------------------------------------------------------------------------

    def on_snapshot_started(
        self, replica: Replica, progress: Progress, snapshot: OutgoingSnapshot, now_s: float
    ) -> None:
        """Start to track a follower whose snapshot has begun. This replaces an earlier catch-up of that follower."""
        before = self.active.get(progress)
        catch_up = self.active[progress] = CatchUp(replica, progress, snapshot, now_s)
        if before is not None:
            # `check` resumes the commits later, because nothing may commit at the end of a turn.
            catch_up.commits_paused_since_s = before.commits_paused_since_s

    def on_chunks_received(self, progress: Progress, now_s: float, *, is_prompt: bool) -> None:
        """Record that a follower has acknowledged snapshot chunks.

        `is_prompt` says whether the follower replies fast enough for the ISR. Only then do chunks count as progress.
        """
        catch_up = self.active.get(progress)
        if catch_up is None or catch_up.snapshot is None:
            return
        size_bytes = catch_up.snapshot.take_acknowledged_bytes()
        if size_bytes and is_prompt:
            catch_up.on_received(size_bytes, self._allowance_per_follower_bytes, now_s)
        if not progress.is_installing:
            catch_up.snapshot = None

    def on_entries_received(self, replica: Replica, progress: Progress, now_s: float, *, is_prompt: bool) -> None:
        """Record that a follower outside the ISR has acknowledged more entries.

        If the follower now has all committed entries, its catch-up ends. The caller must already have checked whether
        the follower may join the ISR.

        `is_prompt` says whether the follower replies fast enough for the ISR. Only then do the entries count as
        progress, and only then may this method pause commits, so that the follower can reach the commit position.
        """
        if progress.match >= replica.commit:
            self._stop_tracking(progress, now_s)
            return
        catch_up = self._track_log_catch_up(replica, progress, now_s)
        if catch_up is None:
            return
        before, catch_up.needs_after, catch_up.refuses_since_s = catch_up.needs_after, progress.match, inf
        if is_prompt:
            size_bytes = replica.log.bytes_between(max(before, replica.log.base), progress.match)
            catch_up.on_received(size_bytes, self._allowance_per_follower_bytes, now_s)
            # All committed entries have been sent.
            if progress.next > replica.commit and now_s >= catch_up.next_commit_pause_at_s:
                self._pause_commits(catch_up, now_s)

    def on_refused(self, replica: Replica, progress: Progress, now_s: float) -> None:
        """Record that a follower has refused entries. If it does so for `RESTART_AFTER_S`, align its log again."""
        catch_up = self._track_log_catch_up(replica, progress, now_s)
        if catch_up is None:
            return
        catch_up.refuses_since_s = min(catch_up.refuses_since_s, now_s)
        if now_s - catch_up.refuses_since_s >= RESTART_AFTER_S:
            self._stop_tracking(progress, now_s)
            self._catch_up_restarts.add(replica, progress, "it refuses the entries that should continue its log")
            catch_up.leader_state.replace(Progress(progress.member, catch_up.leader_state.epoch_start))
            self._on_changed(replica, now_s)

    def on_partition_state(self, replica: Replica, now_s: float) -> None:
        """Handle a newer table row of a partition that this node leads: pause or resume the catch-ups of followers.

        A catch-up pauses when its follower is fenced, and resumes when the follower is back.
        """
        for progress, catch_up in self.active.items():
            if catch_up.replica is not replica or catch_up.is_over:
                continue
            if not replica.is_followed_by(progress.member):
                progress.is_fenced_during_catch_up = True
                catch_up.fenced_since_s = min(catch_up.fenced_since_s, now_s)
            elif progress.is_fenced_during_catch_up:
                progress.is_fenced_during_catch_up = False
                catch_up.fenced_since_s = catch_up.refuses_since_s = inf
                progress.rewind()
                catch_up.leader_state.replace(progress)
                if catch_up.snapshot is not None:
                    catch_up.snapshot.restart_timeouts(now_s)

    def check(self, now_s: float) -> None:
        """Handle the timeouts: resume commits that were paused for too long, and forget finished catch-ups.

        A catch-up is also forgotten when its follower has been fenced for `FENCED_CATCH_UP_KEPT_S`.

        Call it several times a second while `active` has a follower.
        """
        for progress, catch_up in list(self.active.items()):
            if catch_up.is_over or now_s - catch_up.fenced_since_s >= FENCED_CATCH_UP_KEPT_S:
                self._stop_tracking(progress, now_s)
            elif now_s - catch_up.commits_paused_since_s >= COMMIT_PAUSE_MAX_S:
                self._resume_commits(catch_up, now_s)

    def _stop_tracking(self, progress: Progress, now_s: float) -> None:
        """Forget the catch-up of a follower, if there is one, and resume the commits that were paused for it."""
        catch_up = self.active.pop(progress, None)
        if catch_up is not None:
            progress.is_fenced_during_catch_up = False
            self._resume_commits(catch_up, now_s)

    def _track_log_catch_up(self, replica: Replica, progress: Progress, now_s: float) -> CatchUp | None:
        """Return the catch-up of a follower that can catch up from the log, and create it if needed.

        Returns None if the follower is in the ISR, needs a snapshot, or no longer follows this replica.
        """
        leader_state = replica.leader_state
        if leader_state is None or progress not in leader_state.followers or progress in leader_state.required_acks:
            return None
        if progress.is_installing or progress.match < replica.log.base:
            return None
        if progress not in self.active:
            self.active[progress] = CatchUp(replica, progress, None, now_s)
        return self.active[progress]

    def _pause_commits(self, catch_up: CatchUp, now_s: float) -> None:
        """Pause the commits of a partition, so that a follower can reach the commit position and join the ISR.

        The interval between such attempts grows, because each pause delays clients.
        """
        leader_state = catch_up.leader_state
        if leader_state.pending_isr is None and not leader_state.are_commits_paused:
            leader_state.are_commits_paused = True
            catch_up.commits_paused_since_s = now_s
            catch_up.next_commit_pause_at_s = now_s + min(now_s - catch_up.began_at_s, PAUSE_COMMITS_INTERVAL_MAX_S)

    def _resume_commits(self, catch_up: CatchUp, now_s: float) -> None:
        if catch_up.commits_paused_since_s < inf:
            catch_up.commits_paused_since_s = inf
            catch_up.leader_state.are_commits_paused = False
            self._on_changed(catch_up.replica, now_s)
