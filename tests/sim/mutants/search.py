"""Searches for a schedule that detects a mutant.

A seed becomes stale when the product sends other messages, or sends them in another order: the same faults then meet
another state. So a search begins with the stored seed, and continues with the seeds from 1 on if that one is stale.
Its limit is a number of schedules, so that it has the same result on every machine.
"""

import time
from dataclasses import dataclass, replace
from math import inf

from tests.sim.mutants.mutant import Mutant
from tests.sim.mutants.registry import GROUP_OF, MUTANTS, SEARCH_SCHEDULES
from tests.sim.mutants.stored_seeds import read_detections
from tests.sim.schedules import Outcome


@dataclass
class Found:
    """The result of a search."""

    name: str
    detection: Outcome | None = None
    """A schedule that violates a check with the mutant, and none without it."""
    defect: Outcome | None = None
    """A schedule that violates a check also without the mutant. It ends the search."""
    is_new: bool = False
    """Whether the seed of `detection` is not the stored one."""
    schedules: int = 0
    searched_s: float = 0.0
    """The CPU time of the schedules after the stored one."""

    def text(self) -> str:
        if self.defect is not None:
            return f"{self.name}: seed {self.defect.seed} fails without the mutation: {self.defect.violation}"
        if self.detection is None:
            return (
                f"{self.name}: not detected by {self.schedules:,} schedules; to search longer: "
                f"python -m tests.sim.mutants {self.name!r} --schedules 100000 --write"
            )
        age = "new" if self.is_new else "stored"
        return f"{self.name}: the {age} seed {self.detection.seed} violates '{self.detection.check}'"


def search(mutant: Mutant, *, schedules: int | None = None, within_s: float = inf) -> Found:
    """Run the stored seed of a mutant, and then others, until one detects it.

    The others are at most `schedules`, by default the number for the mutant's simulator. None of them starts after
    `within_s` seconds of CPU time.
    """
    found = Found(mutant.name)
    stored = read_detections().get(mutant.name)
    if stored is not None and _ends_search(mutant, stored.seed, found):
        return found
    if schedules is None:
        schedules = SEARCH_SCHEDULES[GROUP_OF[mutant.name].run]
    started_s = time.process_time()
    for seed in range(1, schedules + 1):
        if stored is not None and seed == stored.seed:
            continue
        if time.process_time() - started_s >= within_s or _ends_search(mutant, seed, found):
            break
    found.is_new = found.detection is not None
    found.searched_s = time.process_time() - started_s
    return found


def search_by_name(name: str, schedules: int | None) -> Found:
    """Search in a worker process. It gets the name, because the functions of a mutant cannot be pickled."""
    return search(MUTANTS[name], schedules=schedules)


def _ends_search(mutant: Mutant, seed: int, found: Found) -> bool:
    """Run one schedule, record its result in `found`, and return whether it has a detection or a defect."""
    run = GROUP_OF[mutant.name].run
    found.schedules += 1
    mutated = run(mutant, seed)
    if not mutant.is_detected_by(mutated.check):
        return False
    original = run(replace(mutant, changes=()), seed)
    if original.check:
        found.defect = original
    else:
        found.detection = mutated
    return True
