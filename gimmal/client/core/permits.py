"""Limits the transactions of one client that are under way, so that those which have begun can finish.

- Large transactions have a limited number of steps together. Otherwise a node would decode all their PREPAREs, and
  each resend of them, while the first ones hold their locks and run out of time.
- Few transactions need the same lock at a time. Otherwise their PREPAREs would fill the write session of its partition,
  and hold back the COMMIT or ABORT for which they wait.

The first PREPARE of a transaction waits here for a `Permit`, before it has a number. It gives up while a third of its
time is left, and the next attempt queues again. So under overload the first in line still has the time to commit.
Times are monotonic seconds.
"""

import math
from collections import Counter
from typing import Final

from gimmal.client.core.calls import Permit, PrepareCall

_PER_LOCK_MAX: Final = 16
_STEPS_MAX: Final = 4_000
_WAITS_FOR_SHARE: Final = 2 / 3

_COUNTS_FOR_S: Final = 2.0
"""A permit counts no longer than this. So transactions that wait for a failed node do not stop all others."""

_CHECK_EVERY_S: Final = 0.005
"""A flow ends its permit without a call of the core, perhaps in another thread. So the core has to look."""


class Permits:
    """The permits of one client, and the calls that wait for one, in the order of their arrival."""

    def __init__(self) -> None:
        self.check_at = math.inf  # when to call `take_due`
        self._granted: list[tuple[Permit, float]] = []  # each with the time at which it stops counting
        self._count_by_lock: Counter[object] = Counter()
        self._step_count = 0
        self._look_at_count = _PER_LOCK_MAX  # the length of `_granted` at which the ended permits are dropped
        self._waiting: dict[PrepareCall, float] = {}  # each with the time at which it gives up
        self._gives_up_at = math.inf  # not after the first of these times

    def admits(self, call: PrepareCall, now: float) -> bool:
        """Return whether a call with a deadline may be sent now. If not, it waits."""
        if call.permit.is_granted:
            return True
        # A look at all permits is rare, so that many transactions at once do not take quadratic time. While others
        # wait, the room that it would find belongs to them.
        if not self._waiting and (len(self._granted) >= self._look_at_count or not self._has_room(call.permit)):
            self._end_permits(now)
        if self._grant(call.permit, now):
            return True
        gives_up_at = self._waiting[call] = now + _WAITS_FOR_SHARE * call.timeout
        self._gives_up_at = min(self._gives_up_at, gives_up_at)
        self.check_at = min(self.check_at, now + _CHECK_EVERY_S)
        return False

    def take_due(self, now: float) -> list[PrepareCall]:
        """Remove and return the waiting calls that have their permit now, or give up."""
        due: list[PrepareCall] = []
        if self._end_permits(now) or self._gives_up_at <= now:
            for call, gives_up_at in list(self._waiting.items()):
                if gives_up_at <= now or self._grant(call.permit, now):
                    del self._waiting[call]
                    due.append(call)
            self._gives_up_at = min(self._waiting.values(), default=math.inf)
        self.check_at = now + _CHECK_EVERY_S if self._waiting else math.inf
        return due

    def forget(self, call: PrepareCall) -> None:
        """Drop a call whose caller has stopped waiting."""
        self._waiting.pop(call, None)

    def take_all(self) -> list[PrepareCall]:
        """Remove and return all waiting calls."""
        waiting, self._waiting = self._waiting, {}
        return list(waiting)

    def _has_room(self, permit: Permit) -> bool:
        permit.busy_lock = next((lock for lock in permit.locks if self._count_by_lock[lock] >= _PER_LOCK_MAX), None)
        return permit.busy_lock is None and (not permit.step_count or self._step_count < _STEPS_MAX)

    def _grant(self, permit: Permit, now: float) -> bool:
        if not self._has_room(permit):
            return False
        permit.is_granted = True
        self._granted.append((permit, now + _COUNTS_FOR_S))
        self._count_by_lock.update(permit.locks)
        self._step_count += permit.step_count
        return True

    def _end_permits(self, now: float) -> bool:
        """Stop counting the permits that have ended. Return whether there were any."""
        granted, self._granted = self._granted, []
        for permit, until in granted:
            if not permit.has_ended and now < until:
                self._granted.append((permit, until))
                continue
            self._step_count -= permit.step_count
            for lock in permit.locks:
                self._count_by_lock[lock] -= 1
                if not self._count_by_lock[lock]:
                    del self._count_by_lock[lock]
        if not self._granted:  # an interrupt may have left the counts too high
            self._count_by_lock.clear()
            self._step_count = 0
        self._look_at_count = 2 * len(self._granted) + _PER_LOCK_MAX
        return len(self._granted) < len(granted)
