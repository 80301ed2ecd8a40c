"""The timeouts and intervals of replication, and how they depend on each other. Users cannot configure them.

This is what a leader does when a follower stops replying, counted from the first Append without an acknowledgement:

    0.3 s       PROBE_AFTER_S     it sends empty Appends, to find out whether entries were lost
    0.3 to 1 s  SLOW_AFTER_S      it asks the meta group to remove the follower from the ISR, so that writes continue
    2 s         SILENT_AFTER_S    it may give up the partitions that cannot commit without the follower
    10 s        RESTART_AFTER_S   it restarts the follower's catch-up, if the probes arrive but the data does not

If one constant depends on another, it is either computed from the other constant, or followed by an assertion that
states the relation. Some constants also depend on the timeouts of Raft, leases and fencing.
`tests/unit/replication/test_parameters.py` checks these relations, because this package must not import
`gimmal.cluster`.

A few durations depend on no other duration, and are defined in the module that uses them:

- `replica_manager`: how long a replica is kept after it was unassigned, and how often latencies are probed.
- `disk_stream`: when a disk counts as slow, and when the write-ahead log counts as too long.
- `snapshot_transfer`: how long a follower may take to store a snapshot.
- `copy_speed`: the periods over which the speed of a transfer is measured.

All times are in seconds. `docs/internals/replication.md#sending-entries-to-followers` gives the reasons for the rules.
"""

from typing import Final

from gimmal.timing import pace
from gimmal.timing.backoff import QUICK_RETRY_S

# -- batches and commits ----------------------------------------------------------------------------------------------

LINGER_S: Final = 0.01
"""The maximum time for which a leader delays new entries, while it waits for its previous batch to commit.

A longer time makes fewer and larger batches when a follower is slow. With a shorter time, a slow partition delays the
other partitions less.
"""

COMMIT_AFTER_S: Final = 0.05
"""How long a leader delays telling its followers of a commit, in the hope that the next Append can carry the news.

After this time, it sends the commit position in an Append without entries. A longer time saves messages. A shorter time
lets followers apply entries, and so free memory, sooner.
"""

COMMIT_PIGGYBACK_S: Final = COMMIT_AFTER_S / 2
"""How much earlier than `COMMIT_AFTER_S` a leader may send a new commit position, to save a message.

The leader sends the position early if it is about to send a batch of entries anyway, even if these entries belong to
other partitions.
"""

# Under load, a batch is sent during that time, so that no commit position needs an Append of its own.
assert LINGER_S < COMMIT_PIGGYBACK_S

WRITE_COMMIT_AFTER_S: Final = COMMIT_AFTER_S
"""How long a node delays writing a new commit position to its disk, in the hope of writing it with new entries.

After this time, the node writes the position alone.
"""

# -- lost and refused messages ----------------------------------------------------------------------------------------

PROBE_AFTER_S: Final = 0.3
"""How long a leader waits for the acknowledgement of an Append or a snapshot chunk, before it probes the follower.

A *probe* is an empty Append, whose acknowledgement shows whether earlier messages were lost. This time is also the
interval between probes. A shorter time finds a lost message sooner, but also probes followers that are only busy.
"""

RESEND_HISTORY_AFTER_S: Final = PROBE_AFTER_S
"""How long a follower waits for its leader to align their logs, before it describes its log to the leader again."""

RETRY_REFUSED_AFTER_S: Final = QUICK_RETRY_S
"""How long a leader waits before it resends entries that a follower has refused.

The usual reason for a refusal is that the follower lacks the newest cluster table.
"""

# -- slow and silent followers ----------------------------------------------------------------------------------------

SLOW_AFTER_S: Final = 0.3
"""How long an Append may stay unacknowledged on a fast network, before its follower is removed from the ISR.

Writes wait this long when a follower hangs. A shorter time would also remove followers that only stall for a moment.
"""

SLOW_AFTER_MAX_S: Final = 1.0
"""How long an Append may stay unacknowledged on a slow network, before its follower is removed from the ISR.

The timeout rises with the follower's usual round trip, from `SLOW_AFTER_S` up to this maximum.
"""

BYTES_PER_S_MIN: Final = 4 * 1024 * 1024
"""The lowest bandwidth at which a follower stays in the ISR, in bytes per second.

The timeout of an Append is extended by its transmission time at this speed, for example by 2 s for 8 MiB.
"""

CHECK_ISR_EVERY_S: Final = 0.1
"""The interval in which a leader checks for overdue followers, and for the timeouts of followers that catch up."""

# A check can be late by one interval, which should add little to the shortest timeout that it checks.
assert CHECK_ISR_EVERY_S <= SLOW_AFTER_S / 2

VERIFY_TIMEOUT_S: Final = 0.5
"""How long a leader without a lease waits for its followers to confirm that it still leads.

After this time, the leader refuses the reads that wait for the confirmation.
"""

# A follower that is fast enough for the ISR on a fast network must not make reads fail.
assert SLOW_AFTER_S < VERIFY_TIMEOUT_S

SILENT_AFTER_S: Final = 2.0
"""How long a leader waits for an acknowledgement without any progress, before the follower counts as *silent*.

After this time, the leader may transfer the leadership of the partitions that cannot commit without this follower.
After the same time, a stalled snapshot to the follower no longer prevents other snapshots from starting. Both measures
are rarely needed, because the meta group has usually fenced a failed node by then.
"""

# Only followers that are already overdue are checked for silence. And one lost probe must not make a follower silent.
assert SLOW_AFTER_S <= SLOW_AFTER_MAX_S < SILENT_AFTER_S
assert 2 * PROBE_AFTER_S < SILENT_AFTER_S

TRANSFER_AGAIN_AFTER_S: Final = 2 * SILENT_AFTER_S
"""How long a leader that cannot reach its followers waits before it gives up the same partition a second time.

The wait applies only if nothing has committed since the previous transfer, and it doubles with each further transfer.
The wait is longer than `SILENT_AFTER_S`, because the next leader needs `SILENT_AFTER_S` to find out whether it can
reach the followers.
"""

# -- followers that catch up ------------------------------------------------------------------------------------------

RECEIVED_PER_WRITTEN: Final = 2
"""How many bytes a lagging follower has to receive for each byte that clients write, so that it catches up.

The leader slows down the writes of clients to keep this ratio. For example, while the follower receives 10 MB per
second, clients may write 5 MB per second to the partition.
"""

THROTTLE_WITHOUT_PROGRESS_S: Final = SLOW_AFTER_MAX_S
"""How long a lagging follower may make no progress before its leader stops slowing down writes for it.

This time equals the longest timeout for a follower in the ISR. A hanging follower therefore delays clients no longer
when it is outside the ISR than when it is inside.
"""

# A planned move pauses after each step of background work. That pause must not count as a lack of progress.
assert pace.STEP_ITEMS / pace.ITEMS_PER_S_MIN < THROTTLE_WITHOUT_PROGRESS_S

PAUSE_COMMITS_AFTER_S: Final = 1.0
"""How long a follower catches up before its leader first pauses commits, so that the follower can join the ISR.

A follower may join the ISR only when it has all committed entries. Most followers need no pause for this, because they
receive the last entries in a moment when no client writes.
"""

PAUSE_COMMITS_INTERVAL_MAX_S: Final = 30.0
"""The maximum time between two pauses of commits, with which a leader lets a lagging follower join the ISR."""

COMMIT_PAUSE_MAX_S: Final = SLOW_AFTER_S
"""The maximum time for which a leader pauses commits, so that a lagging follower can join the ISR.

A follower that needs longer for its acknowledgement is too slow for the ISR anyway.
"""

# Commits must run for most of the time.
assert 2 * COMMIT_PAUSE_MAX_S < PAUSE_COMMITS_AFTER_S <= PAUSE_COMMITS_INTERVAL_MAX_S

RESTART_AFTER_S: Final = 10.0
"""How long a lagging follower may fail to accept data before its leader restarts the catch-up from the beginning.

The time runs while snapshot chunks are resent without success, or while the follower refuses entries.
"""

# A stalled snapshot first lets other snapshots start. Only much later is its progress given up.
assert 2 * SILENT_AFTER_S < RESTART_AFTER_S

PACED_STORING_S: Final = RESTART_AFTER_S / 2
"""For how long a follower may write a received snapshot to its disk with pauses, as background work.

After this time, the follower writes at full speed. It has to hurry, because the leader would send the snapshot again
after waiting for twice this time. A large snapshot may be written with pauses for longer: see `paced_storing_limit_s`.
"""

FENCED_CATCH_UP_KEPT_S: Final = 15.0
"""For how long a leader remembers the progress of a follower that was fenced while it caught up.

If the follower returns within this time, it continues where it was, and needs no new snapshot. The price is that the
log has to keep all entries that are written meanwhile.
"""
