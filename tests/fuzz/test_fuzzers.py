"""A short run of each fuzzer."""

import pytest

from tests.fuzz.registry import FUZZERS, cases_of


@pytest.mark.parametrize("name", FUZZERS)
def test_a_fuzzer_finds_only_clear_errors(name: str) -> None:
    cases = cases_of(name)
    for seed in range(1, FUZZERS[name].quick_count + 1):
        outcome = cases.run_one(seed)
        assert not outcome.check, cases.report(outcome)
