"""Mutation testing: a mutant is the product with one necessary rule disabled, and the tests must detect it."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any

from tests.changes import Change
from tests.sim.cluster.plan import Plan
from tests.sim.cluster.simulation import Simulation
from tests.sim.violation import RECOVERY


@dataclass(frozen=True)
class Mutant:
    """A rule of the product, and the `changes` that disable it."""

    name: str
    changes: tuple[Change, ...]
    transcript: str = ""
    """The file in `tests/transcripts` that has another output without the rule."""
    _: KW_ONLY
    is_rare: bool = False
    """Whether too few schedules detect the mutant for a search to find one. Its transcript has to detect it then."""
    detected_by: tuple[str, ...] = ()
    """The checks that must detect it. By default, any check of safety counts."""
    test: Callable[[], None] | None = None
    """A directed test that fails without the rule."""

    # Only the cluster simulator reads the following fields.
    workload: Callable[[Plan], Plan] | None = None
    """A mix of faults in which the rule matters often. The checks are those of all schedules."""
    aim: Callable[[Simulation], None] | None = None
    """Adds faults at the moments at which the rule matters, if random faults rarely hit them: `aimed_faults.py`."""
    setup: tuple[Change, ...] = ()
    """Changes of the product that apply with and without the mutation."""
    has_recovery: bool = True
    """Whether the cluster also has to recover. If not, only the phase with faults runs, which takes less time."""

    @property
    def is_simulated(self) -> bool:
        """Whether schedules can detect the mutant. With a directed test, that is expected only if it has a workload."""
        return not self.is_rare and (self.test is None or self.workload is not None)

    def is_detected_by(self, check: str) -> bool:
        return check in self.detected_by if self.detected_by else check not in ("", RECOVERY)


def always(result: object) -> Callable[[Any], Any]:
    """Return a change that lets a function return `result` for all arguments."""
    return lambda original: lambda *_, **__: result
