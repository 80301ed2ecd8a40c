"""Searches for the first schedule that detects a missing rule."""

import multiprocessing
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from tests.sim.mutants.ablation import RECOVERY
from tests.sim.mutants.registry import REGISTRY_BY_TITLE, RULES


class Search(NamedTuple):
    """A rule to disable, the first seed to try, and the limit of the search in CPU seconds."""

    registry: str
    title: str
    first: int
    within_s: float


@dataclass
class Found:
    """The result of a search: the first schedule that detected the missing rule, its seed and its violation.

    A loss of liveness (`is_stuck`) counts only if no schedule violated safety. `place` is the number of the schedule,
    from 1; `schedules` and `cpu_s` are the totals of the search.
    """

    title: str
    schedules: int = 0
    cpu_s: float = 0.0
    place: int = 0
    seed: int = 0
    text: str = ""
    is_stuck: bool = False

    def line(self) -> str:
        """Return the result as a line of text."""
        where = f"by schedule {self.place:6,}, seed {self.seed}: {self.text}"
        if not self.place:
            return f"{self.title:52} not detected by {self.schedules:,} schedules"
        if self.is_stuck:
            return f"{self.title:52} not detected by {self.schedules:,} schedules; liveness lost {where}"
        return f"{self.title:52} detected {where}"


def search_schedules(search: Search) -> Found:
    """Run schedules without a rule until one detects that, or the time limit is reached."""
    run_one, changes = REGISTRY_BY_TITLE[search.registry].run_one, RULES[search.title].changes
    started_s = time.process_time()
    found, seed = Found(search.title), search.first
    while found.cpu_s < search.within_s:
        outcome = run_one(seed, changes)
        found.schedules += 1
        found.cpu_s = time.process_time() - started_s
        is_stuck = outcome.check == RECOVERY
        if outcome.check and not (is_stuck and found.place):
            found.place, found.seed, found.text, found.is_stuck = found.schedules, seed, outcome.violation, is_stuck
            if not is_stuck:
                break
        seed += 1
    return found


def search_all(registries: Iterable[str], first: int, within_s: float) -> Iterator[Found]:
    """Search for all rules of some registries, on all cores. Results are in the order of the rules."""
    searches = [
        Search(title, ablation.title, first, within_s)
        for title in registries
        for ablation in REGISTRY_BY_TITLE[title].ablations
    ]
    with multiprocessing.get_context("spawn").Pool() as pool:
        yield from pool.imap(search_schedules, searches)
