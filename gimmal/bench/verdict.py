"""What the checkers of `gimmal bench` can find, and the verdict that follows from it. No I/O."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Literal


class Finding(StrEnum):
    """Something that a checker counts. The value is its text in the report."""

    CONFIRMED = "confirmed"
    UNKNOWN = "with an unknown outcome"
    LOST = "lost"
    DOUBLED = "doubled"
    STALE = "read stale"
    DAMAGED = "damaged"
    VANISHED = "evicted or lost with their key"
    REDELIVERED = "redelivered"
    OUT_OF_ORDER = "out of order or doubled"
    MISSING = "missing without a Gap"
    IN_GAPS = "reported in a Gap"


VIOLATIONS: Final = (
    Finding.LOST,
    Finding.DOUBLED,
    Finding.STALE,
    Finding.DAMAGED,
    Finding.OUT_OF_ORDER,
    Finding.MISSING,
)


@dataclass
class Verdict:
    """The findings of some callers. `doubt` is why their check is incomplete, if it is."""

    findings: Counter[Finding] = field(default_factory=Counter)
    doubt: str = ""
    has_leftovers: bool = False

    def merge(self, other: "Verdict") -> None:
        self.findings.update(other.findings)
        self._add_doubt(other.doubt)
        self.has_leftovers |= other.has_leftovers

    def conclude(self, calls: int, policies: Collection[str | None]) -> None:
        """Decide what no single caller knows, from the number of successful calls and the `policy` of the nodes."""
        if self.findings[Finding.VANISHED]:
            if "lru" in policies:
                self._add_doubt('keys have disappeared, which policy = "lru" allows. A loss would look the same')
            elif not policies or None in policies:
                self._add_doubt("keys have disappeared, and a node has not said whether it may evict them")
            else:
                self.findings[Finding.LOST] += self.findings.pop(Finding.VANISHED)
        if not calls:
            self._add_doubt("no call of the load has succeeded")
        if not self.findings[Finding.CONFIRMED]:
            self._add_doubt("the cluster has not confirmed a single write")

    def _add_doubt(self, doubt: str) -> None:
        self.doubt = self.doubt or doubt

    @property
    def result(self) -> Literal["ok", "violated", "unchecked"]:
        """A violation counts even if other data could not be checked."""
        if any(self.findings[finding] for finding in VIOLATIONS):
            return "violated"
        return "unchecked" if self.doubt else "ok"
