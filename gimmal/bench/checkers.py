"""Decides whether the replies to one caller of `gimmal bench` keep the guarantees, and counts those that do not.

The ledgers of `gimmal.testing` allow any number of writers, and so remember every call. These checkers rely on a single
writer with one call at a time, so their memory does not grow. They do no I/O.

Each is told when a write was `confirmed`, and when its outcome is `unknown`. A refused write must have no effect, so it
is not recorded.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable
from typing import Final

from gimmal.bench.verdict import Finding

_LATE_PUBLICATIONS_MAX: Final = 1_000


class KeyChecker:
    """Checks a key to which each write adds 1. A missing key counts as 0.

    Each write reveals the number that it has replaced, so it cannot cover the loss of an earlier one. A write with an
    unknown outcome may be applied at any time until the next confirmed one.
    """

    def __init__(self, findings: Counter[Finding]) -> None:
        self._findings = findings
        self._least = self._most = 0
        self._unknown = self._stale_reads = 0  # since the last confirmed write

    def confirmed(self, number: int) -> None:
        """Record a write that has raised the key to this number."""
        self.holds(number - 1)
        self._findings[Finding.CONFIRMED] += 1
        self._least = self._most = number
        self._unknown = self._stale_reads = 0

    def unknown(self) -> None:
        self._findings[Finding.UNKNOWN] += 1
        self._most += 1
        self._unknown += 1

    def read(self, number: int) -> None:
        """Record a read. An old number counts as stale, until a write or the last read shows that the key has it."""
        if self._unknown < number < self._least:
            self._findings[Finding.STALE] += 1
            self._stale_reads += 1
        else:
            self.holds(number)

    def holds(self, number: int) -> None:
        """Record the number that the key really has."""
        if number < self._least:
            may_have_been_removed = number <= self._unknown
            self._findings[Finding.VANISHED if may_have_been_removed else Finding.LOST] += self._least - number
            if not may_have_been_removed:
                self._findings[Finding.STALE] -= self._stale_reads  # they have shown this loss
            self._stale_reads = 0
        elif number > self._most:
            self._findings[Finding.DOUBLED] += number - self._most
            self._most = number
        self._least = number


class QueueChecker:
    """Checks that each confirmed message is delivered, and not again after its ack.

    The producer sends `next_number` until that is confirmed, so a long outage leaves only one number in doubt.
    """

    def __init__(self, findings: Counter[Finding]) -> None:
        self.next_number = 0
        self._findings = findings
        self._owed: set[int] = set()  # confirmed, and not delivered yet
        self._copies = Counter[int]()  # how many messages with each number may still be delivered for the first time
        self._unacked: set[tuple[int, str]] = set()  # number and id

    @property
    def backlog(self) -> int:
        """How many messages the queue may have, without the attempts to send `next_number`."""
        return self._copies.total() - self._copies[self.next_number] + len(self._unacked)

    def confirmed(self) -> None:
        self._findings[Finding.CONFIRMED] += 1
        self._owed.add(self.next_number)
        self._copies[self.next_number] += 1
        self.next_number += 1

    def unknown(self) -> None:
        self._findings[Finding.UNKNOWN] += 1
        self._copies[self.next_number] += 1

    def delivered(self, number: int, message_id: str, attempts: int) -> None:
        self._findings[Finding.REDELIVERED] += attempts > 1
        if (number, message_id) in self._unacked:
            return
        self._unacked.add((number, message_id))
        self._owed.discard(number)
        copies = self._copies.pop(number, 0)
        if copies > 1:
            self._copies[number] = copies - 1
        elif not copies:
            self._findings[Finding.DOUBLED] += 1

    def acknowledged(self, messages: Iterable[tuple[int, str]]) -> None:
        """Record that the ack of these numbers and ids was confirmed."""
        self._unacked.difference_update(messages)

    def found_empty(self) -> None:
        """Record that the queue has no message in any state. Only attempts to send `next_number` can still arrive."""
        self._findings[Finding.LOST] += len(self._owed)
        self._owed.clear()
        self._unacked.clear()
        self._copies = Counter({self.next_number: self._copies[self.next_number]})


class ChannelChecker:
    """Checks that each confirmed publication arrives once and in order, or that a `Gap` stands in its place.

    The publisher sends `next_number` until that is confirmed. An attempt with an unknown outcome may arrive too, even
    after later numbers.
    """

    def __init__(self, findings: Counter[Finding]) -> None:
        self.next_number = 0
        self.expected = 0
        self._findings = findings
        self._announced = 0.0  # by the gaps since the last publication that has arrived in order
        self._may_be_late = deque[int](maxlen=_LATE_PUBLICATIONS_MAX)

    @property
    def backlog(self) -> int:
        """The number of confirmed publications after the last one that has arrived."""
        return self.next_number - self.expected

    def confirmed(self) -> None:
        self._findings[Finding.CONFIRMED] += 1
        self.next_number += 1

    def unknown(self) -> None:
        self._findings[Finding.UNKNOWN] += 1
        self._may_be_late.append(self.next_number)

    def gap(self, missed: int | None) -> None:
        self._announced += math.inf if missed is None else missed

    def received(self, number: int) -> None:
        if number >= self.expected:
            if skipped := number - self.expected:
                in_gaps = int(min(skipped, self._announced))
                self._findings[Finding.IN_GAPS] += in_gaps
                self._findings[Finding.MISSING] += skipped - in_gaps
            self.expected, self._announced = number + 1, 0
        elif number in self._may_be_late:
            self._may_be_late.remove(number)
        else:
            self._findings[Finding.OUT_OF_ORDER] += 1
