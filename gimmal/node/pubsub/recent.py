"""Remembers the last publishes of a leader, so that a client can repeat those whose connection was lost. No I/O.

A publish is identified by the random id of its publisher and its operation number. Nothing is replicated, and the
memory is bounded. So a repetition is executed only if it is certain that no earlier attempt was.
"""

import math
from collections import OrderedDict
from typing import Final

from gimmal.wire import limits

_REPEATED_WITHIN_S: Final = 2 * limits.TIMEOUT_MAX_S


class _Numbers:
    """The highest number of a publisher whose result was forgotten, and the highest one that it has repeated."""

    __slots__ = ("forgotten", "repeated", "used_at_s")

    def __init__(self) -> None:
        self.forgotten = 0
        self.repeated = 0
        self.used_at_s = 0.0


class RecentPublishes:
    """The results of the last `count_max` publishes, and what was forgotten of as many publishers."""

    def __init__(self, count_max: int = 8_192) -> None:
        self._count_max = count_max
        self._results: OrderedDict[tuple[int, int], int] = OrderedDict()
        self._numbers: OrderedDict[int, _Numbers] = OrderedDict()
        self._lacks_publishers_until_s = -math.inf

    def result(self, publisher: int, number: int) -> int | None:
        """Return the result of a publish; None if it was not executed, or was forgotten."""
        return self._results.get((publisher, number))

    def admit(self, publisher: int, number: int, now_s: float, *, is_repeated: bool) -> bool:
        """Return whether to execute a publish without a `result`. A first attempt may arrive after its repetition."""
        if is_repeated:
            used = self._use(publisher, now_s)
            used.repeated = max(used.repeated, number)
            return number > used.forgotten and now_s >= self._lacks_publishers_until_s
        known = self._numbers.get(publisher)
        return known is None or number > min(known.forgotten, known.repeated)

    def add(self, publisher: int, number: int, result: int, now_s: float) -> None:
        """Remember a publish that was executed."""
        self._results[publisher, number] = result
        if len(self._results) > self._count_max:
            (oldest, forgotten), _ = self._results.popitem(last=False)
            numbers = self._use(oldest, now_s)
            numbers.forgotten = max(numbers.forgotten, forgotten)

    def _use(self, publisher: int, now_s: float) -> _Numbers:
        numbers = self._numbers.pop(publisher, None) or _Numbers()
        numbers.used_at_s = now_s
        self._numbers[publisher] = numbers
        if len(self._numbers) > self._count_max:
            _, oldest = self._numbers.popitem(last=False)
            self._lacks_publishers_until_s = oldest.used_at_s + _REPEATED_WITHIN_S
        return numbers
