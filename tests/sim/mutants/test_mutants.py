"""The mutants still fit the code. `make mutants` checks that each one is detected.

The registry imports the directed tests, so this module cannot be loaded if one of them is missing.
"""

from dataclasses import replace

import pytest

from tests.changes import changed
from tests.sim.mutants.detection import run_tests
from tests.sim.mutants.registry import GROUPS, MUTANTS
from tests.transcripts.test_transcripts import HERE


@pytest.mark.source_only
def test_every_mutant_replaces_something_that_exists() -> None:
    for mutant in MUTANTS.values():
        with changed((*mutant.setup, *mutant.changes)):
            assert mutant.changes, mutant.name


def test_every_mutant_has_a_test_that_exists() -> None:
    for mutant in MUTANTS.values():
        assert mutant.test or mutant.transcript or mutant.is_simulated, mutant.name
        assert not mutant.transcript or (HERE / f"{mutant.transcript}.txt").exists(), mutant.name


@pytest.mark.parametrize("title", ["Replication", "Leases", "Sessions", "Snapshots", "Reassignments"])
def test_every_rule_has_a_transcript(title: str) -> None:
    (group,) = (group for group in GROUPS if group.title == title)
    assert [mutant.name for mutant in group.mutants if not mutant.transcript] == []


@pytest.mark.source_only
@pytest.mark.parametrize("name", ["commit below minISR", "append numbers reused"], ids=["transcript", "directed test"])
def test_a_mutant_counts_as_detected_only_if_its_test_fails(name: str) -> None:
    assert run_tests(MUTANTS[name]).is_detected
    assert not run_tests(replace(MUTANTS[name], changes=())).is_detected
