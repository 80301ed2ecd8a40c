"""Finds out whether the tests detect a mutant: one of them has to fail with it, and pass without it.

Directed tests and transcripts come first, because they are fast, and need no luck. The search for a schedule is limited
by their number and not by time, so that it has the same result on every machine.
"""

import traceback
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import pytest

from gimmal.errors import GimmalError
from tests.changes import changed
from tests.sim.mutants.mutant import Mutant
from tests.sim.mutants.registry import GROUP_OF, MUTANTS, SEARCH_SCHEDULES
from tests.sim.seed_cache import cache_seeds, cached_seeds
from tests.sim.violation import Violation
from tests.transcripts.test_transcripts import HERE, performed, without_output


class Verdict(NamedTuple):
    """Whether a mutant was detected, and by what or why not."""

    is_detected: bool
    reason: str


def detect(name: str, *, only_schedules: bool = False, limit: int | None = None) -> Verdict:
    """Try to detect a mutant. Worker processes get its name, because its functions cannot be pickled."""
    mutant = MUTANTS[name]
    try:
        if only_schedules or not (mutant.test or mutant.transcript):
            return _search(mutant, limit or SEARCH_SCHEDULES[GROUP_OF[name].run])
        return run_tests(mutant)
    except (Exception, pytest.fail.Exception):  # noqa: BLE001 - the other mutants still get their verdicts
        return Verdict(False, f"the mutant or its test is broken\n{traceback.format_exc()}")


def run_tests(mutant: Mutant) -> Verdict:
    """Run the directed test and the transcript that a mutant names. A failure without the mutant is raised."""
    tests: dict[str, Callable[[], None]] = {}
    if mutant.test is not None:
        tests["its directed test"] = mutant.test
    if mutant.transcript:
        tests[f"the transcript {mutant.transcript}"] = partial(_check_transcript, mutant.transcript)
    for title, test in tests.items():
        test()
        with changed(mutant.changes):
            if not _fails(test):
                return Verdict(False, f"passes {title}")
    return Verdict(True, f"fails {' and '.join(tests)}")


def _check_transcript(name: str) -> None:
    text = (HERE / f"{name}.txt").read_text(encoding="utf-8")
    assert performed(without_output(text)) == text, f"the transcript {name} differs"


def _fails(test: Callable[[], None]) -> bool:
    """Return whether a test fails. Other errors, such as a TypeError, mean that the mutant no longer fits the code."""
    try:
        test()
    except (AssertionError, GimmalError, Violation, pytest.fail.Exception):
        return True
    return False


def _search(mutant: Mutant, limit: int) -> Verdict:
    """Run the cached seed, and then the seeds from 1 to `limit`, until one detects the mutant."""
    run = GROUP_OF[mutant.name].run
    for seed in dict.fromkeys([*cached_seeds(mutant.name), *range(1, limit + 1)]):
        mutated = run(mutant, seed)
        if mutant.is_detected_by(mutated.check):
            original = run(replace(mutant, changes=()), seed)
            if original.check:
                return Verdict(False, f"seed {seed} also fails without the mutant: {original.violation}")
            cache_seeds(mutant.name, [seed])
            return Verdict(True, f"seed {seed} violates '{mutated.check}'")
    return Verdict(False, f"passes {limit:,} schedules; --limit allows more")
