"""The timeouts and size limits of Raft, each with the cost of a larger and of a smaller value."""

from dataclasses import dataclass, field
from math import inf
from typing import Final

SLOW_S: Final = 0.25
LASTS_S: Final = 15.0
RECOVERED_AFTER_S: Final = 2.0
"""How long the grace outlasts a fast write, because the other disks may recover a little later."""

_SYNCS: Final = 4
"""A reply may wait for a sync at both voters, each after one that had already begun."""

_GRACE_MAX_S: Final = 20.0


class Grace:
    """Extends the timeouts of the meta group while the disk of this node is slow, or nodes apply large transactions.

    A voter sends nothing while it syncs its journal. With syncs that take longer than the election timeout, each entry
    would cost the leader its quorum, and each election would end before its votes are saved. A node with a slow disk
    assumes that the other disks are as slow. If they are not, the other voters elect a leader with their usual
    timeouts.

    A replica sends nothing while it applies a transaction either. So a leader announces a large one in advance.

    Safety depends on none of these timeouts. Leases are not extended.
    """

    def __init__(self) -> None:
        self._disk_s = 0.0  # 0 if no write has taken `SLOW_S` recently
        self._ends_at_s = inf
        self._writing_s = 0.0  # 0 unless a slow write is in progress
        self._busy_s = 0.0  # 0 after `_busy_until_s`
        self._busy_until_s = -inf
        self._applied_at_s: dict[str, float] = {}  # by leader: when its transactions alone would be applied

    @property
    def seconds(self) -> float:
        """What is added to the timeouts."""
        return max(self._disk_s, self._writing_s, self._busy_s)

    def on_large_transaction(self, leader: str, busy_s: float, now: float) -> None:
        """Record an announcement. Those of different leaders add up, but each leader has one in progress at a time."""
        self._applied_at_s[leader] = now + min(busy_s, _GRACE_MAX_S)
        left_s = min(sum([max(0.0, at_s - now) for at_s in self._applied_at_s.values()]), _GRACE_MAX_S)
        if now + left_s > self._busy_until_s:
            self._busy_s, self._busy_until_s = left_s, now + left_s

    def on_written(self, took_s: float, now: float, *, is_sync: bool = True) -> None:
        """Record the duration of a write or sync that has just ended."""
        grace_s = min(_SYNCS * took_s, _GRACE_MAX_S)
        if took_s < SLOW_S:
            if self._disk_s and is_sync:  # all but a sync of new data can be fast on a slow disk too
                self._ends_at_s = min(self._ends_at_s, now + RECOVERED_AFTER_S)
        elif grace_s >= self._disk_s / 2:  # much shorter writes do not prolong a long grace
            self._disk_s = max(self._disk_s, grace_s)
            self._ends_at_s = now + self._disk_s + LASTS_S

    def on_writing(self, waited_s: float) -> None:
        """Record for how long the current write has waited, or 0 if there is none.

        It counts before it ends, because the same write may block the event loop of the leader. It stops counting
        when it would need more than the longest grace: a disk that is full or hangs says nothing about the others.
        """
        grace_s = _SYNCS * waited_s
        self._writing_s = grace_s if waited_s >= SLOW_S and grace_s <= _GRACE_MAX_S else 0.0

    def tick(self, now: float) -> None:
        """End each grace that is over. If no write follows a slow one, that is `LASTS_S` after the timeouts."""
        if now >= self._ends_at_s:
            self._disk_s, self._ends_at_s = 0.0, inf
        if now >= self._busy_until_s:
            self.forget_transactions()

    def forget_transactions(self) -> None:
        """End the grace for the announced transactions."""
        self._busy_s, self._busy_until_s = 0.0, -inf
        self._applied_at_s.clear()


@dataclass(frozen=True, slots=True)
class RaftParameters:
    """Timeouts in seconds, and limits for messages and the log.

    - `heartbeat_s`: the interval of the leader's heartbeats. Shorter costs messages at rest. It must fit several times
      into `election_timeout_s`, or one lost message starts an election.
    - `election_timeout_s`: a voter starts an election after one to two times this without heartbeats, and a leader
      steps down after this time without replies from a quorum. Longer delays the failover; shorter causes elections
      when healthy nodes pause.
    - `entries_per_append_max`, `append_bytes_max`: limits for one AppendEntries. A single entry may be larger.
    - `in_flight_max`: unacknowledged messages with entries per follower. More take memory; fewer cause stalls.
    - `entries_kept`: entries kept before the snapshot, so that slow followers need no snapshot.
    - `grace`: extends the election timeout for a slow disk or a large transaction.
    """

    heartbeat_s: float = 0.15
    election_timeout_s: float = 0.75
    entries_per_append_max: int = 64
    append_bytes_max: int = 128 * 1024
    in_flight_max: int = 16
    entries_kept: int = 64
    grace: Grace = field(default_factory=Grace)
