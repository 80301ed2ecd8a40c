"""Fires the schedules of the queues that a node leads.

Each schedule has a timer for its planned time. When that is due, the leader computes the first time after now, and
proposes a FIRE with it (`gimmal.store.queues.schedules`). So times that were missed give one message. The commit of the
FIRE sets the next timer. A timer names the version of its schedule, and is dropped if that has changed.

The planned times are replicated, so a new leader evaluates no rule before it is due.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, Final, NamedTuple

from gimmal.errors import InvalidArgument
from gimmal.node.leader.component import Component
from gimmal.node.leader.leadership import Leadership
from gimmal.node.leader.timers import Timers
from gimmal.store.keys import Refused
from gimmal.store.queues.commands import queue_of
from gimmal.store.queues.message import Schedule
from gimmal.store.queues.schedules import FIRE, PLANNING, Fired, without_message
from gimmal.timing.recurrence import Recurrence
from gimmal.types import Command
from gimmal.wire import limits

_TIMERS_PER_TURN: Final = 16
"""Most rules take 0.05 ms. Where the clocks change, one for each minute takes a few milliseconds."""

_RETRY_AFTER_MS: Final = 50
_RETRY_RULE_AFTER_MS: Final = 60_000

_SKIPPED_BECAUSE: Final = {
    int(Fired.QUEUE_FULL): "the queue has reached max_length",
    int(Fired.NODE_FULL): "the node is out of memory or disk",
}


class _Planned(NamedTuple):
    """One version of the schedule `name` of the shard `key`."""

    partition: int
    key: bytes
    name: bytes
    version: int


class Scheduler(Component):
    """Proposes FIRE.

    - `admit(partition, count)` returns whether this turn has time to add a message to so many groups. If so, a FIRE
      must follow: the work counts until the next entry of the partition has committed.
    - `has_room_for(partition, command)` returns whether memory and disk have room. If not, the FIRE skips its time.
    """

    def __init__(
        self, leadership: Leadership, admit: Callable[[int, int], bool], has_room_for: Callable[[int, Command], bool]
    ) -> None:
        super().__init__(leadership)
        self.follows = PLANNING
        self._led = leadership.queues
        self._admit = admit
        self._has_room_for = has_room_for
        self._timers: Timers[_Planned] = Timers(self._is_current)  # in Unix milliseconds

    def on_led(self, partition: int) -> None:
        for key, shard in self._led[partition].shards.items():
            for name, schedule in shard.schedules.items():
                self._timers.set(_Planned(partition, key, name, schedule.version), schedule.next_ms)

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        """Set the next timer of a schedule that a committed command has changed."""
        if not result or type(result) is Refused:
            return
        key, name = command[1:3]
        schedule = self._find(partition, key, name)
        if schedule is not None:
            self._timers.set(_Planned(partition, key, name, schedule.version), schedule.next_ms)
        if type(result) is int and result in _SKIPPED_BECAUSE:
            text = f"skipped a time of {_title(key, name)}: {_SKIPPED_BECAUSE[result]}"
            self.leadership.event_log.log_limited("warning", f"skipped {key!r}", text, self.leadership.now.seconds)

    def next_deadline(self) -> float:
        return self.leadership.deadline_at(self._timers.next_at)

    def tick(self) -> None:
        """Fire some schedules that are due or not planned. The others follow in the next turn."""
        now_ms = self.leadership.now.unix_ms
        if self._timers.next_at <= now_ms:
            for planned, _ in islice(self._timers.take_due(now_ms), _TIMERS_PER_TURN):
                self._fire(planned)

    def _fire(self, planned: _Planned) -> None:
        leadership = self.leadership
        now_s, now_ms = leadership.now
        partition, key, name, version = planned
        schedule = self._find(partition, key, name)
        if schedule is None or schedule.version != version:
            return
        try:
            next_ms = Recurrence(*schedule.rule).next_ms(now_ms if schedule.next_ms else schedule.last_ms)
        except InvalidArgument as error:
            leadership.event_log.log_limited(
                "error", f"rule {key!r}", f"cannot fire {_title(key, name)}: {error}", now_s
            )
            self._timers.set(planned, now_ms + _RETRY_RULE_AFTER_MS)
            return
        if leadership.is_writable(partition) and self._admit(partition, self._led[partition].receiver_count(key)):
            fire: Command = FIRE, key, name, version, min(next_ms, limits.INTEGER_MAX), False
            leadership.propose(partition, fire if self._has_room_for(partition, fire) else without_message(fire))
        else:
            self._timers.set(planned, now_ms + _RETRY_AFTER_MS)

    def _is_current(self, planned: _Planned) -> bool:
        schedule = self._find(planned.partition, planned.key, planned.name)
        return schedule is not None and schedule.version == planned.version

    def _find(self, partition: int, key: bytes, name: bytes) -> Schedule | None:
        queues = self._led.get(partition)
        shard = queues.shards.get(key) if queues is not None else None
        return shard.schedules.get(name) if shard is not None else None


def _title(key: bytes, name: bytes) -> str:
    queue = queue_of(key).decode(errors="backslashreplace")
    return f"schedule {name.decode(errors='backslashreplace')!r} of queue {queue!r}"
