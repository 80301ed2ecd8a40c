"""Applies the pace of background work (`gimmal.timing.pace`) to a component of a leader.

A step of a component is complete when the entries that it has proposed have committed. A step without entries is
complete when the next turn begins, because a turn has only one reading of the clock.
"""

from math import inf
from typing import Final

from gimmal.node.leader.leadership import Leadership
from gimmal.replication.replica import Replica
from gimmal.timing.pace import Pace

_SLOWDOWN: Final = 4
"""Each replica repeats the work of its leaders. At the usual minimum speed, a busy node would have no rest left."""


class LeaderPace:
    """The pace of one kind of work. It hurries while memory or disk is short, and always if the work `is_awaited`."""

    def __init__(self, leadership: Leadership, *, is_awaited: bool = False) -> None:
        self._is_awaited: Final = is_awaited
        self._leadership: Final = leadership
        self._pace: Final = Pace(slowdown=_SLOWDOWN)
        self._turn = 0  # in which the last work was done
        self._last_entries: Final[dict[Replica, int]] = {}  # sequence numbers, of the step in progress

    def is_ready(self) -> bool:
        """Return whether a piece of work may be done now. If the last step is complete, this begins its rest."""
        if self._turn != self._leadership.turn and self.has_step_to_end:
            self._last_entries.clear()
            self._pace.on_complete(self._leadership.now.seconds)
        return self._ready_at_s() <= self._leadership.now.seconds

    def deadline(self, due_at_s: float = -inf) -> float:
        """Return when to ask `is_ready` for work that is due at a time. A commit causes a turn by itself."""
        if due_at_s > self._leadership.now.seconds or self.has_step_to_end:
            return due_at_s
        return max(due_at_s, self._ready_at_s())

    def _ready_at_s(self) -> float:
        return self._pace.ready_at_s(hurries=self._is_awaited or self._leadership.is_short_of_space)

    @property
    def has_step_to_end(self) -> bool:
        """Whether the last step has nothing left to wait for, and `is_ready` has yet to record that."""
        return self._pace.is_in_progress and not any(_waits(one, seq) for one, seq in self._last_entries.items())

    def on_work(self, items: int) -> None:
        """Record a piece of work."""
        self._turn = self._leadership.turn
        self._pace.on_work(items, self._leadership.now.seconds)

    def wait_for(self, partition: int) -> None:
        """Let the step last until the latest entry of a served partition has committed."""
        replica = self._leadership.served[partition]
        self._last_entries[replica] = replica.log.last

    def on_proposed(self, partition: int, items: int) -> None:
        """Record a piece of work that consists of the latest entry of a served partition."""
        self.wait_for(partition)
        self.on_work(items)

    def on_added(self, items: int) -> None:
        """Record that clients have added so much work."""
        self._pace.on_added(items)

    def on_caught_up(self) -> None:
        """Record that no work is due."""
        self._pace.on_caught_up()


def _waits(replica: Replica, seq: int) -> bool:
    """Return whether a replica has yet to commit an entry. Another leader may have truncated its log meanwhile."""
    return replica.leader_state is not None and replica.commit < min(seq, replica.log.last)
