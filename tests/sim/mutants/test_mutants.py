"""Every mutant is detected: by a schedule, by its transcript, or by a directed test."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import pytest

from gimmal.errors import GimmalError
from tests.changes import changed
from tests.sim.mutants.mutant import Mutant
from tests.sim.mutants.page import PAGE, page
from tests.sim.mutants.registry import GROUP_OF, GROUPS, MUTANTS, run_leases
from tests.sim.mutants.search import search
from tests.sim.mutants.stored_seeds import STORE_COMMAND, read_detections
from tests.sim.violation import Violation
from tests.transcripts.test_transcripts import HERE, performed, without_output

SEARCHES_S: Final = 360.0
"""The CPU time that all searches of one process may take together. After that, a stale seed fails at once."""


@dataclass
class SearchTime:
    """The CPU time that is left for searches."""

    left_s: float = SEARCHES_S


@pytest.fixture(scope="session")
def search_time() -> SearchTime:
    return SearchTime()


def with_marks(mutant: Mutant) -> Any:
    marks = [] if mutant.is_quick else [pytest.mark.slow]
    if GROUP_OF[mutant.name].run is not run_leases:
        marks.append(pytest.mark.source_only)
    return pytest.param(mutant, marks=marks, id=mutant.name)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutant", [with_marks(mutant) for mutant in MUTANTS.values() if mutant.needs_schedule])
def test_a_schedule_detects_the_mutant(mutant: Mutant, search_time: SearchTime, report: Callable[[str], None]) -> None:
    found = search(mutant, within_s=search_time.left_s)
    search_time.left_s -= found.searched_s
    assert found.detection is not None, found.text()
    if found.is_new:
        report(f"{found.text()}\n  store it with: {STORE_COMMAND}")


@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if mutant.transcript])
@pytest.mark.source_only
def test_the_transcript_detects_the_mutant(name: str) -> None:
    text = (HERE / f"{MUTANTS[name].transcript}.txt").read_text(encoding="utf-8")
    script = without_output(text)
    with changed(MUTANTS[name].changes):
        assert _performed_or_failed(script) != text
    assert performed(script) == text, "the rule is enabled again"


@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if mutant.test])
@pytest.mark.source_only
def test_the_directed_test_detects_the_mutant(name: str) -> None:
    mutant = MUTANTS[name]
    assert mutant.test is not None
    mutant.test()
    with changed(mutant.changes), pytest.raises((AssertionError, GimmalError)):
        mutant.test()


def _performed_or_failed(script: list[str]) -> str:
    try:
        return performed(script)
    except (AssertionError, Violation) as failure:
        return f"violated invariant: {failure}"


@pytest.mark.parametrize("title", ["Replication", "Leases", "Sessions", "Snapshots", "Reassignments"])
def test_every_rule_has_a_transcript(title: str) -> None:
    (group,) = (group for group in GROUPS if group.title == title)
    assert [mutant.name for mutant in group.mutants if not mutant.transcript] == []


def test_every_mutant_has_a_test_that_must_detect_it() -> None:
    untested = [name for name, mutant in MUTANTS.items() if mutant.is_rare and not (mutant.transcript or mutant.test)]
    assert untested == []


def test_the_page_lists_the_mutants_and_their_stored_seeds() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(read_detections()), f"write it again: {STORE_COMMAND}"
