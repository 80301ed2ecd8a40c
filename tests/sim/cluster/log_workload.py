"""A log while faults occur. Any client appends the next entries, also again, and any client follows from the last id.

The entry at offset n is the number n. So each entry that the reader gets must be the next number.
"""

from random import Random

from gimmal.store.keys import UNCHANGED
from gimmal.store.logs import APPEND, FOLLOW, checksum_of
from tests.sim.violation import Violation

LOG = b"{log/0}"
PROMISE = "a follower gets each entry of a log once and in order"
_STEP_S = 1.0


class LogWorkload:
    """The writers and the reader of one schedule. `start(machine, command, then)` makes a call."""

    def __init__(self, world, plan, clients, start):
        self._world, self._clients, self._start = world, clients, start
        self._rng = Random(f"log {plan.seed}")
        self.may_be_lost = plan.evicts_all_keys  # the policy `lru` evicts a log like any other key
        self.is_draining = self._is_reading = False
        self._confirmed = self._read = self._watchers = 0
        self._after = None

    def step(self):
        if self.is_draining or self.may_be_lost:
            return
        writer, reader = self._rng.choices(self._clients.machines, k=2)
        if reader.core.table is not None and not self._is_reading:
            self._follow(reader, self._rng.choice((0, 700)))
        if writer.core.table is not None:
            self._append(writer, max(0, self._confirmed - self._rng.randrange(3)), self._rng.randint(1, 4))
        self._world.plan_in(self._rng.uniform(0.5, 1.5) * _STEP_S, self.step)

    def check_the_end(self):
        if self._confirmed and not self.may_be_lost and not self._is_reading:
            self._follow(self._clients.machines[0], 0)

    def _append(self, machine, offset, count):
        def on_appended(length, error):
            if error is None:
                self._confirmed = max(self._confirmed, offset + count)

        items = tuple(b"%d" % number for number in range(offset, offset + count))
        self._start(machine, (APPEND, LOG, items, 0, offset), on_appended)

    def _follow(self, machine, wait_ms):
        confirmed, self._is_reading = self._confirmed, True
        self._watchers += 1

        def on_entries(page, error):
            self._is_reading = False
            if error is not None or self.may_be_lost:
                return
            if page is not UNCHANGED:
                first, _, items = page
                expected = tuple(b"%d" % (self._read + index) for index in range(len(items) or 1))
                if items != expected or self._after not in (None, first - 1):
                    raise Violation(PROMISE, f"{page} after {self._read} entries, the last with number {self._after}")
                self._read, self._after = self._read + len(items), first + len(items) - 1
                self._world.counts["log_entries_followed"] += len(items)
            if self._read < confirmed:
                raise Violation(PROMISE, f"it has {self._read} entries, and {confirmed} were confirmed before it asked")

        checksum = checksum_of(b"%d" % (self._read - 1))
        self._start(machine, (FOLLOW, LOG, self._after, checksum, 10**9 + self._watchers, wait_ms), on_entries)
