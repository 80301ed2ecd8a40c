"""The timing of the client: the durations that depend on each other, or on a timeout of the nodes. All are in seconds.

This is what happens to a call that gets no reply:

    0.1 s   DIRECT_READ_WAIT_S  a direct read is given up, and the read is sent over ZeroMQ
    0.3 s   SLOW_AFTER_S        the client begins to ask for a newer table, in case the leader was replaced
    1 s     LATE_AFTER_S        it asks the leader whether the operation was lost, and repeats that with backoff
    3-4 s   CONNECTION_LOST_S   ZeroMQ closes a connection without heartbeats, and connects again
    5 s     DEFAULT_TIMEOUT_S   the call fails

A value is either derived from the value that it depends on, or their relation is asserted. None of them is a setting.
The pauses after a refusal are the policies in `gimmal.timing.backoff`. A duration that matters to only one module is
defined in that module. `docs/explanation/client.md` describes the behaviour.
"""

from typing import Final

from gimmal.timing.backoff import OVERLOAD_BACKOFF, STANDARD_BACKOFF
from gimmal.wire import limits

# -- calls ----------------------------------------------------------------------------------------------------------

DEFAULT_TIMEOUT_S: Final = 5.0
"""The timeout of a call, unless the application chooses another timeout."""

SLOW_AFTER_S: Final = 0.3
"""After this time without a reply, or without a way to send, the client suspects that its table is outdated.

Shorter finds a new leader earlier, but makes the clients of a busy node request more tables.
"""

LATE_AFTER_S: Final = 1.0
"""How long the client waits for a reply before it first asks whether the operation was lost."""

LATE_AFTER_MAX_S: Final = OVERLOAD_BACKOFF.longest_s
"""That wait doubles up to this maximum. A node that does not reply is treated like an overloaded node."""

SESSION_LATE_AFTER_MAX_S: Final = 2 * LATE_AFTER_S
"""The maximum for a request that opens a write session. It is lower, because all writes to the partition wait."""

REFRESH_WHILE_WAITING_S: Final = 5.0
"""How often the client refreshes its table while a request blocks at a node, such as a waiting `consume`.

A leader that is cut off from the cluster does not know that it was replaced, and would let the request wait.
"""

assert SLOW_AFTER_S < LATE_AFTER_S <= LATE_AFTER_MAX_S, "a reply is first slow, then late"
assert LATE_AFTER_S + STANDARD_BACKOFF.longest_s < DEFAULT_TIMEOUT_S, "a lost operation is repeated within the timeout"

# -- batches and direct reads ---------------------------------------------------------------------------------------

LINGER_MAX_S: Final = 0.1
"""How long after a request with writes later writes may wait for its reply, to form a larger batch.

The limit is needed because the earlier writes may be waiting for a lock, or may be lost.
"""

LINGER_TIMEOUT_MIN_S: Final = 10 * LINGER_MAX_S
"""A write with a shorter timeout never lingers, because that could take more than a tenth of its time."""

DIRECT_READ_WAIT_S = 0.1
"""How long a direct read waits for its reply. A client that is farther away from a node makes no direct reads."""

DIRECT_READ_TIMEOUT_MIN_S: Final = 2.5 * DIRECT_READ_WAIT_S
"""A call with a shorter timeout is not read directly, because too little time would be left for a second attempt."""

assert LINGER_MAX_S < SLOW_AFTER_S, "lingering alone must not make a write count as slow"
assert DIRECT_READ_WAIT_S < SLOW_AFTER_S, "a failed direct read must not delay the search for a new leader"

# -- threads that share a blocking client ---------------------------------------------------------------------------

SHARED_WAIT_S: Final = 0.002
"""How long a call waits for its reply with the client's lock held, if another thread may need that lock soon."""

LONE_WAIT_S: Final = 0.02
"""How long it waits like that if its thread uses the client alone. This is enough for a write over a network to disks.

It is also the longest time for which such a call delays the first call of another thread.
"""

LONE_AFTER_S: Final = 1.0
"""A thread counts as alone if no other thread has needed the lock for this long."""

assert SHARED_WAIT_S < LONE_WAIT_S < SLOW_AFTER_S, "waiting for the lock must not make another call count as slow"
assert 10 * LONE_WAIT_S <= LONE_AFTER_S, "a thread that makes regular calls spends little of its time on such waits"

# -- requests for the cluster table ---------------------------------------------------------------------------------

TABLE_JITTER_S: Final = 0.05
"""The maximum random delay of a table request after an event that all clients notice at the same time."""

TABLE_TIMEOUT_S: Final = SLOW_AFTER_S
"""How long the client waits for a table before it asks another node."""

TABLE_TIMEOUT_ADAPTED_MAX_S: Final = 2.0
"""After a slow reply, the client waits for twice that response time instead, up to this maximum."""

TABLE_TIMEOUT_MAX_S: Final = 10.0
"""The wait doubles with each unanswered request, up to this maximum."""

TABLE_BACKOFF_MAX_S: Final = 0.5
"""The maximum pause between requests that bring no newer table. A failover can take this much longer for a client."""

TABLE_BACKOFF_RESET_S: Final = 4 * TABLE_BACKOFF_MAX_S
"""If the client has needed no table for this long after a pause, it starts again with the shortest pause."""

assert TABLE_JITTER_S < TABLE_TIMEOUT_S <= TABLE_TIMEOUT_ADAPTED_MAX_S <= TABLE_TIMEOUT_MAX_S, "each extends the last"

# -- connections ----------------------------------------------------------------------------------------------------

RECONNECT_AFTER_S: Final = 0.2
"""ZeroMQ's pause between two attempts to connect. It adds a random time of up to the same length."""

RECONNECT_AFTER_MAX_S: Final = 2 * RECONNECT_AFTER_S
"""The longest pause between two attempts to connect, including ZeroMQ's random addition."""

CONNECT_TIMEOUT_S: Final = 2.0
"""After this time, an unanswered attempt to connect is given up. The kernel alone would keep trying for minutes."""

NEW_SOCKET_GRACE_S: Final = 1.0
"""For this long after its socket was opened, a node without a connection is not yet reported as unreachable."""

HEARTBEAT_INTERVAL_S: Final = 1.0
"""The interval of ZeroMQ's heartbeats on the connections for calls."""

HEARTBEAT_TIMEOUT_S: Final = 3.0
"""Either side closes a connection if the other side is silent for this long after a heartbeat."""

CONNECTION_LOST_S: Final = HEARTBEAT_INTERVAL_S + HEARTBEAT_TIMEOUT_S
"""The longest time until the client notices that a connection has silently stopped working."""

HANDSHAKE_RETRY_S: Final = 2.0
"""The pause before a refused socket is replaced, and the minimum time between two diagnoses of an address."""

HANDSHAKE_OVERDUE_S: Final = limits.HANDSHAKE_TIMEOUT_S + HANDSHAKE_RETRY_S
"""An unconnected socket that reports no handshake event for this long counts as failed."""

SEED_HANGS_AFTER_S: Final = 3.0
"""If a seed is silent for this long, the client also tries to reach another process behind the same address."""

assert CONNECTION_LOST_S + RECONNECT_AFTER_MAX_S < DEFAULT_TIMEOUT_S, "a call survives the silent loss of a connection"
assert RECONNECT_AFTER_MAX_S < HANDSHAKE_RETRY_S, "a socket that still tries begins a handshake before it is overdue"
assert SEED_HANGS_AFTER_S + LATE_AFTER_S < DEFAULT_TIMEOUT_S, "`connect` has time left for another process"

# -- outages --------------------------------------------------------------------------------------------------------

FAIL_FAST_AFTER_S: Final = 0.002
"""A call that fails fast still waits this long, so that the client can notice a socket that has just connected."""

OUTAGE_RESET_AFTER_S: Final = 10.0
"""After this long without a call, the client stops failing fast, because the outage may have ended unnoticed."""

CLUSTER_GONE_AFTER_S: Final = 15.0
"""How long a client stays in its cluster after it has lost its last connection to it, if its seeds lead elsewhere."""

assert RECONNECT_AFTER_MAX_S + CONNECT_TIMEOUT_S + limits.HANDSHAKE_TIMEOUT_S < CLUSTER_GONE_AFTER_S, (
    "one lost connection does not show that a node is gone: the next attempt to connect may succeed"
)

# -- keepalives of consumers ----------------------------------------------------------------------------------------

KEEPALIVE_INTERVAL_S: Final = 1.0
"""The time between two rounds of keepalives."""

KEY_ROTATION_KEEPALIVE_INTERVAL_S: Final = KEEPALIVE_INTERVAL_S / 5
"""The interval while the cluster has two keys, so that the client reconnects soon when a node changes its key."""

KEEPALIVE_REPLY_WAIT_S: Final = 0.2
"""How long after it has sent messages the keepalive thread reads the replies."""

KEEPALIVE_HEARTBEAT_INTERVAL_S: Final = HEARTBEAT_INTERVAL_S / 2
"""The interval of ZeroMQ's heartbeats on the connections for keepalives.

Each heartbeat costs the node CPU time. With fewer, a shorter pause of the client would close the connection.
"""

assert 2 * (KEEPALIVE_INTERVAL_S + 2 * KEEPALIVE_REPLY_WAIT_S) < limits.CLIENT_SILENCE_S, (
    "a consumer learns of a new leader and reaches it before that leader gives it up, even if one round is lost"
)

# -- closing --------------------------------------------------------------------------------------------------------

CLOSE_FLUSH_S: Final = 0.1
"""How long a closed socket keeps sending its last messages, such as a `Disconnect`."""

KEEPALIVE_EXIT_WAIT_S: Final = 0.5
"""How long an exiting process waits for its keepalive threads to send their `Disconnect`."""

assert CLOSE_FLUSH_S < KEEPALIVE_EXIT_WAIT_S, "the thread ends only after its sockets are flushed"
