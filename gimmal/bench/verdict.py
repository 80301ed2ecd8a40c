"""What the checkers of `gimmal bench` can find, and the verdict that follows from it. No I/O."""

from collections import Counter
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
    VANISHED = "evicted or lost with their key"
    REDELIVERED = "redelivered"
    OUT_OF_ORDER = "out of order or doubled"
    MISSING = "missing without a Gap"
    IN_GAPS = "reported in a Gap"


VIOLATIONS: Final = (Finding.LOST, Finding.DOUBLED, Finding.STALE, Finding.OUT_OF_ORDER, Finding.MISSING)


@dataclass
class Verdict:
    """The findings of some callers. `doubt` is why their check is incomplete, if it is."""

    findings: Counter[Finding] = field(default_factory=Counter)
    doubt: str = ""
    has_leftovers: bool = False

    def merge(self, other: "Verdict") -> None:
        self.findings.update(other.findings)
        self.doubt = self.doubt or other.doubt
        self.has_leftovers |= other.has_leftovers

    def conclude(self, *, may_evict: bool) -> None:
        """Decide what no single caller can know. `may_evict` says whether the cluster is allowed to drop any key."""
        if not may_evict and self.findings[Finding.VANISHED]:
            self.findings[Finding.LOST] += self.findings.pop(Finding.VANISHED)
        if self.findings[Finding.VANISHED]:
            self.doubt = self.doubt or 'keys have disappeared, which policy = "lru" allows. A loss would look the same'
        if not self.findings[Finding.CONFIRMED]:
            self.doubt = self.doubt or "the cluster has not confirmed a single write"

    @property
    def result(self) -> Literal["ok", "violated", "unchecked"]:
        """A violation counts even if other data could not be checked."""
        if any(self.findings[finding] for finding in VIOLATIONS):
            return "violated"
        return "unchecked" if self.doubt else "ok"
