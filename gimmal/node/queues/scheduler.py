"""Fires the schedules of the queues that a node leads.

Each schedule has a timer for its planned time. When that is due, the leader computes the first time after now, and
proposes a FIRE with it (`gimmal.store.queues.schedules`). So times that were missed give one message. The commit of the
FIRE sets the next timer. A timer names the version of its schedule, and is dropped if that has changed.

The planned times are replicated, so a new leader evaluates no rule before it is due.
"""

import heapq
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Final, TypeAlias

from gimmal.errors import InvalidArgument
from gimmal.node.event_log import EventLog
from gimmal.store.queues import Queues
from gimmal.store.queues.commands import queue_of
from gimmal.store.queues.message import Schedule
from gimmal.store.queues.schedules import FIRE, PLANNING, Fired
from gimmal.timing.recurrence import Recurrence
from gimmal.types import Command, Instant
from gimmal.wire import limits

_TIMERS_PER_TURN: Final = 16
"""Most rules take 0.05 ms. Where the clocks change, one for each minute takes a few milliseconds."""

_RETRY_AFTER_MS: Final = 50
_RETRY_RULE_AFTER_MS: Final = 60_000
_SWEEP_FROM = 10_000

_SKIPPED_BECAUSE: Final = {
    int(Fired.QUEUE_FULL): "the queue has reached max_length",
    int(Fired.NODE_FULL): "the node is out of memory or disk",
}

_Timer: TypeAlias = tuple[int, int, bytes, bytes, int]
"""(time in Unix milliseconds, partition, shard, name of the schedule, its version)."""


class Scheduler:
    """Proposes FIRE. `led` maps each partition that this node leads to its queues.

    `admit(partition, count)` returns whether this turn has time to add a message to so many groups. If so, a FIRE
    must follow: the work counts until the next entry of the partition has committed.
    """

    def __init__(self, led: Mapping[int, Queues], admit: Callable[[int, int], bool]) -> None:
        self.event_log = EventLog()
        self._led = led
        self._admit = admit
        self._timers: list[_Timer] = []
        self._sweep_at = _SWEEP_FROM

    def on_led(self, partition: int) -> None:
        """Set the timers of a partition that this node leads from now on."""
        for key, shard in self._led[partition].shards.items():
            for name, schedule in shard.schedules.items():
                self._push((schedule.next_ms, partition, key, name, schedule.version))

    def on_committed(self, partition: int, command: Command, result: object, now: Instant) -> None:
        """Set the next timer of a schedule that a committed command has changed."""
        if command[0] not in PLANNING or not result:
            return
        key, name = command[1:3]
        schedule = self._find(partition, key, name)
        if schedule is not None:
            self._push((schedule.next_ms, partition, key, name, schedule.version))
        if type(result) is int and result in _SKIPPED_BECAUSE:
            text = f"skipped a time of {_title(key, name)}: {_SKIPPED_BECAUSE[result]}"
            self.event_log.log_limited("warning", f"skipped {key!r}", text, now.seconds)

    def next_ms(self) -> float:
        """Return when to call `due` next, in Unix milliseconds; infinity without a timer."""
        return self._timers[0][0] if self._timers else math.inf

    def due(self, now: Instant, writable: Mapping[int, bool]) -> Iterator[tuple[int, Command]]:
        """Yield (partition, FIRE command) for some schedules that are due or not planned. Others follow next turn."""
        now_ms = now.unix_ms
        for _ in range(_TIMERS_PER_TURN):
            if self.next_ms() > now_ms:
                return
            _, partition, key, name, version = heapq.heappop(self._timers)
            schedule = self._find(partition, key, name)
            if schedule is None or schedule.version != version:
                continue
            try:
                next_ms = Recurrence(*schedule.rule).next_ms(now_ms if schedule.next_ms else schedule.last_ms)
            except InvalidArgument as error:
                text = f"cannot fire {_title(key, name)}: {error}"
                self.event_log.log_limited("error", f"rule {key!r}", text, now.seconds)
                self._push((now_ms + _RETRY_RULE_AFTER_MS, partition, key, name, version))
                continue
            if writable[partition] and self._admit(partition, self._led[partition].receiver_count(key)):
                yield partition, (FIRE, key, name, version, min(next_ms, limits.INTEGER_MAX), False)
            else:
                self._push((now_ms + _RETRY_AFTER_MS, partition, key, name, version))

    def _push(self, timer: _Timer) -> None:
        heapq.heappush(self._timers, timer)
        if len(self._timers) >= self._sweep_at:  # remove timers of changed schedules, and of earlier leaderships
            self._timers = sorted({each for each in self._timers if self._is_current(each)})
            self._sweep_at = max(_SWEEP_FROM, 2 * len(self._timers))

    def _is_current(self, timer: _Timer) -> bool:
        _, partition, key, name, version = timer
        schedule = self._find(partition, key, name)
        return schedule is not None and schedule.version == version

    def _find(self, partition: int, key: bytes, name: bytes) -> Schedule | None:
        queues = self._led.get(partition)
        shard = queues.shards.get(key) if queues is not None else None
        return shard.schedules.get(name) if shard is not None else None


def _title(key: bytes, name: bytes) -> str:
    queue = queue_of(key).decode(errors="backslashreplace")
    return f"schedule {name.decode(errors='backslashreplace')!r} of queue {queue!r}"
