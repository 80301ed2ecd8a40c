"""A short run of each fuzzer, and faults that the fuzzer of commands has to detect."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from gimmal.security.access import Patterns
from gimmal.store.sessions import Sessions
from tests.changes import Change
from tests.fuzz import backups
from tests.fuzz.registry import FUZZERS, cases_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", FUZZERS)
def test_a_fuzzer_finds_only_clear_errors(name: str) -> None:
    cases = cases_of(name)
    for seed in range(1, FUZZERS[name].quick_count + 1):
        outcome = cases.run_one(seed)
        assert not outcome.check, cases.report(outcome)


def test_the_fuzzer_of_backups_reaches_the_restore() -> None:
    """After a change of the format, the check could refuse all of its files at the first step."""
    assert any("restored" in backups.case(Random(seed), lambda _: None) for seed in range(100))


def _hide_duplicates(apply: Callable[..., Any]) -> Callable[..., Any]:
    """Let the leader take the stored reply to a repeated number for the result of the new command."""

    def hiding(sessions: Sessions, *arguments: Any) -> Any:
        duplicates = sessions.duplicates
        reply = apply(sessions, *arguments)
        sessions.duplicates = duplicates
        return reply

    return hiding


@pytest.mark.source_only
@pytest.mark.parametrize(
    ("change", "check"),
    [
        ((Sessions, "apply", _hide_duplicates), "no error in a node"),
        ((Patterns, "cover", lambda _: lambda *_: True), "permissions"),
        ((Patterns, "cover_prefix", lambda _: lambda *_: True), "permissions"),
    ],
    ids=["repeated numbers", "permissions for names", "permissions for prefixes"],
)
def test_the_fuzzer_of_commands_detects_a_fault(change: Change, check: str) -> None:
    outcomes = (cases_of("commands").run_one(seed, (change,)) for seed in range(1, 400))
    assert next((outcome.check for outcome in outcomes if outcome.check), "") == check
