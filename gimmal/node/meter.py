"""Counts and times the operations of clients, for the metrics. Only a node with HTTP does this.

Every operation is counted. Of each command, one operation in `TIMED_ONE_IN` is timed from its arrival until its reply
leaves, so the time includes replication and the disk. Consume requests are not timed: they wait for a message.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Final

from gimmal.store.queues.commands import CONSUME
from gimmal.types import Instant
from gimmal.wire.commands import CODES
from gimmal.wire.messages import Reply, Request, ToClient

TIMED_ONE_IN: Final = 31
"""A prime, so that the timed operation does not have the same position in every batch."""

BOUNDS_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)

_TIMED_MAX: Final = 128
"""The limit of clients with timed operations, and of those of one client. Some operations never get a reply."""


class Histogram:
    """Durations. `counts` has their number for each of `BOUNDS_S`, and last that of the longer ones."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, duration_s: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s


class Meter:
    """`operations` and `durations` by the code of the command, and `refusals` by their code.

    `read_clocks` times a reply. The time of the turn would leave out the work of that turn.
    """

    def __init__(self, read_clocks: Callable[[], Instant]) -> None:
        self._read_clocks = read_clocks
        self.operations = [0] * CODES
        self.durations: defaultdict[int, Histogram] = defaultdict(Histogram)
        self.refusals: Counter[int] = Counter()
        self._timed: dict[bytes, dict[int, tuple[int, float]]] = {}  # code and arrival, by client and number

    def on_request(self, peer: bytes, request: Request, now: Instant) -> None:
        counts = self.operations
        for operation in request.operations:
            code = operation[5][0]  # not unpacked: this loop runs for every operation
            counts[code] = count = counts[code] + 1
            if count % TIMED_ONE_IN == 1 and code != CONSUME:
                self._start_timing(peer, operation[0], code, now)

    def on_direct_read(self, code: int, arrived: Instant) -> None:
        """Count a direct read whose reply is about to leave."""
        self.operations[code] = count = self.operations[code] + 1
        if count % TIMED_ONE_IN == 1:
            self.durations[code].add(self._read_clocks().seconds - arrived.seconds)

    def on_replies(self, replies: list[ToClient]) -> None:
        for peer, message in replies:
            if type(message) is Reply:
                if message.refusals:
                    self.refusals.update(refusal for _, refusal, _ in message.refusals)
                if peer in self._timed:
                    self._end_timing(peer, message)

    def _start_timing(self, peer: bytes, number: int, code: int, now: Instant) -> None:
        timed = self._timed.setdefault(peer, {})
        timed[number] = code, now.seconds
        if len(timed) > _TIMED_MAX:
            del timed[next(iter(timed))]
        if len(self._timed) > _TIMED_MAX:
            del self._timed[next(iter(self._timed))]

    def _end_timing(self, peer: bytes, reply: Reply) -> None:
        timed = self._timed[peer]
        for number in timed.keys() & reply.numbers:
            code, arrived_at_s = timed.pop(number)
            self.durations[code].add(self._read_clocks().seconds - arrived_at_s)
        for number, _, _ in reply.refusals:
            timed.pop(number, None)
        if not timed:
            del self._timed[peer]
