"""Every mutant is detected, and the same schedules pass without the mutation."""

import pytest

from tests.sim.mutants.cluster import MUTANTS, check_mutant
from tests.slow import slow_after

SAMPLE = ("no log up-to-date check in votes",)
NAMES = sorted((mutant.name for mutant in MUTANTS), key=lambda name: name not in SAMPLE)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", slow_after(len(SAMPLE), NAMES))
@pytest.mark.source_only
def test_a_mutant_is_detected_and_the_original_passes(name: str) -> None:
    assert check_mutant(name) == []
