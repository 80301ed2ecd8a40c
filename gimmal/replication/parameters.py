"""The timing of replication: its timeouts and intervals, and how they depend on each other. None is a setting.

This is what a leader does when a follower stops replying, counted from the first Append without an acknowledgement:

    0.3 s       PROBE_AFTER_S     it sends empty Appends, to find out whether entries were lost
    0.3 to 1 s  SLOW_AFTER_S      it asks the meta group to remove the follower from the ISR, so that writes continue
    2 s         SILENT_AFTER_S    it may give up the partitions that cannot commit without the follower
    10 s        RESTART_AFTER_S   it begins the follower's catch-up again, if only the probes get through

A time that depends on another time is derived from it, or an assertion below it states the relation. This package must
not import `gimmal.cluster`, so `tests/unit/replication/test_parameters.py` checks the relations to the timeouts of
Raft, leases and fencing. A few times depend on no other time, and are defined where they are used: how long an
unassigned replica stays and how often latencies are probed (`replica_manager`), when a disk counts as slow or its log
as too long (`disk_stream`), how long a follower may take to store a snapshot (`snapshot_transfer`), and the
measurements of `copy_speed`.

All times are in seconds. `docs/explanation/consensus.md#sending-entries-to-followers` gives the reasons for the rules.
"""

from typing import Final

from gimmal.timing import pace
from gimmal.timing.backoff import QUICK_RETRY_S

# -- batches and commits ----------------------------------------------------------------------------------------------

LINGER_S: Final = 0.01
"""The longest that new entries wait for the previous batch to commit.

Longer makes fewer and larger batches when a follower is slow. Shorter lets a slow partition delay the others less.
"""

COMMIT_AFTER_S: Final = 0.05
"""After this time without new entries, a leader sends a new commit position in an Append of its own.

Longer saves messages. Shorter lets followers apply entries, and so free memory, sooner.
"""

COMMIT_PIGGYBACK_S: Final = COMMIT_AFTER_S / 2
"""If a commit position is due within this time, it is added to any batch that is sent anyway."""

# Under load, a batch is sent during that time, so that no commit position needs an Append of its own.
assert LINGER_S < COMMIT_PIGGYBACK_S

WRITE_COMMIT_AFTER_S: Final = COMMIT_AFTER_S
"""After this time without new entries, a node writes a new commit position to its disk, which acts as a follower."""

# -- lost and refused messages ----------------------------------------------------------------------------------------

PROBE_AFTER_S: Final = 0.3
"""How long a leader waits for the acknowledgement of an Append or a snapshot chunk, before it probes the follower.

It is also the interval between probes. Shorter finds a loss sooner, but probes followers that are only busy.
"""

RESEND_HISTORY_AFTER_S: Final = PROBE_AFTER_S
"""How long a follower waits for its leader to align its log, before it sends its epoch history again."""

RETRY_REFUSED_AFTER_S: Final = QUICK_RETRY_S
"""The pause before a leader resends entries that a follower has refused, usually because it lacked the newest table."""

# -- slow and silent followers ----------------------------------------------------------------------------------------

SLOW_AFTER_S: Final = 0.3
SLOW_AFTER_MAX_S: Final = 1.0
"""How long an Append may stay unacknowledged before its follower is removed from the ISR.

The limit is `SLOW_AFTER_S` on a fast network, and rises with the follower's usual round trip up to `SLOW_AFTER_MAX_S`.
Writes wait this long when a follower hangs. Shorter removes followers that only stall for a moment.
"""

BYTES_PER_S_MIN: Final = 4 * 1024 * 1024
"""The lowest bandwidth at which a follower stays in the ISR. Each Append gets the time that it takes at this speed."""

CHECK_ISR_EVERY_S: Final = 0.1
"""The interval in which a leader checks for overdue followers, and for the timeouts of followers that catch up."""

# A check can be late by one interval, which should add little to the shortest timeout that it checks.
assert CHECK_ISR_EVERY_S <= SLOW_AFTER_S / 2

VERIFY_TIMEOUT_S: Final = 0.5
"""How long a leader without a lease waits for its followers to confirm it, before it refuses the waiting reads."""

# A follower that is fast enough for the ISR on a fast network must not make reads fail.
assert SLOW_AFTER_S < VERIFY_TIMEOUT_S

SILENT_AFTER_S: Final = 2.0
"""A follower is *silent* if the leader waits for its acknowledgement, and sees no progress for this long.

The leader may then give up the partitions that need this follower, and starts other snapshots in place of the
follower's. By this time the meta group has usually fenced a node that has failed, so that these steps are not needed.
"""

# Only followers that are already overdue are checked for silence. And one lost probe must not make a follower silent.
assert SLOW_AFTER_S <= SLOW_AFTER_MAX_S < SILENT_AFTER_S
assert 2 * PROBE_AFTER_S < SILENT_AFTER_S

TRANSFER_AGAIN_AFTER_S: Final = 2 * SILENT_AFTER_S
"""The shortest time before a cut-off leader gives up the same partition again, if nothing has committed in between.

The next leader needs `SILENT_AFTER_S` to find that it is cut off too. The time doubles with each further transfer.
"""

# -- followers that catch up ------------------------------------------------------------------------------------------

RECEIVED_PER_WRITTEN: Final = 2
"""Throttled writers may add one byte to a log whenever its lagging follower has received this many bytes."""

THROTTLE_WITHOUT_PROGRESS_S: Final = SLOW_AFTER_MAX_S
"""Writers are throttled for a follower that catches up, until it has made no progress for this long.

They wait no longer for such a follower than they would for a follower in the ISR.
"""

# A planned move pauses after each step of background work. That pause must not count as a lack of progress.
assert pace.STEP_ITEMS / pace.ITEMS_PER_S_MIN < THROTTLE_WITHOUT_PROGRESS_S

PAUSE_COMMITS_AFTER_S: Final = 1.0
PAUSE_COMMITS_INTERVAL_MAX_S: Final = 30.0
"""When a leader first pauses its commits so that a follower can join the ISR, and the longest time between attempts.

Most followers join before the first attempt, in a moment without writes.
"""

COMMIT_PAUSE_MAX_S: Final = SLOW_AFTER_S
"""The longest such pause. A follower that needs longer for its acknowledgement would be too slow for the ISR."""

# Commits must run for most of the time.
assert 2 * COMMIT_PAUSE_MAX_S < PAUSE_COMMITS_AFTER_S <= PAUSE_COMMITS_INTERVAL_MAX_S

RESTART_AFTER_S: Final = 10.0
"""A catch-up begins again if snapshot chunks are resent without success, or entries are refused, for this long."""

# A stalled snapshot first lets other snapshots start. Only much later is its progress given up.
assert 2 * SILENT_AFTER_S < RESTART_AFTER_S

PACED_STORING_S: Final = RESTART_AFTER_S / 2
"""For how long a follower may always write a moved replica to its disk slowly, without risking a restart."""

FENCED_CATCH_UP_KEPT_S: Final = 15.0
"""For how long a leader remembers the progress of a follower that was fenced while it caught up.

Longer saves a new snapshot after a longer outage, but the log has to keep all entries that are written meanwhile.
"""
