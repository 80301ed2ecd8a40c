"""Generated programs give the same results as with the previous release: `docs/contributing/previous-release.md`."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

import gimmal
from tests.integration.earlier_code import PREVIOUS_RELEASE, export_package
from tests.integration.oracle.comparison import Difference, Setup, differences, setups, shortened
from tests.integration.oracle.intended import CHANGES, Change, explanation
from tests.integration.oracle.programs import Program, Step, large_programs, random_programs
from tests.tiers import ROOT


@pytest.mark.timeout(0)  # options choose the length of the run, and each step has a time limit
def test_each_difference_from_the_previous_release_is_intended(
    pytestconfig: pytest.Config, tmp_path: Path, full: bool, report: Callable[[str], None]
) -> None:
    options = pytestconfig.option
    old, new = tmp_path / "old", Path(gimmal.__file__).parents[1]
    export_package(options.oracle_old or PREVIOUS_RELEASE, old, may_skip=not options.oracle_old)
    if options.oracle_new:
        export_package(options.oracle_new, new := tmp_path / "new", may_skip=False)
    changes = [] if options.oracle_old else CHANGES
    counts = Counter({f"intended: {change.changelog}": 0 for change in changes})
    failures: dict[object, Difference] = {}
    with setups(old, new, tmp_path / "data") as (reference, upgraded, *mixed):
        releases = [reference.clients[0].interface(), upgraded.clients[0].interface()]
        programs = [*random_programs(releases, options.oracle_seed, options.oracle_programs)]
        programs += large_programs(releases, options.oracle_seed)
        for number, program in enumerate(programs):
            if options.oracle_only not in (None, program.name):
                continue
            expected = reference.run(program)
            counts["steps"] += len(expected)
            counts["steps that raise"] += sum(outcome.startswith("raises") for outcome in expected)
            for setup in [upgraded, *(mixed if full else [mixed[number % len(mixed)]])]:
                for difference in differences(setup, program, expected, setup.run(program)):
                    if used := explanation(difference, changes):
                        counts.update(f"intended: {change.changelog}" for change in used)
                    elif difference.kind in failures:
                        counts["differences that are similar to one below"] += 1
                    elif shortest := shortened(difference, reference, lambda one: not explanation(one, changes)):
                        failures[difference.kind] = shortest
                    else:  # a process can stall for so long that it loses its messages or its transaction
                        report(f"This difference did not happen again, in {difference}")
    report("\n".join(f"{count:6} {what}" for what, count in counts.items()))
    if failures:
        advice = "Not in intended.py. To repeat one, add --oracle-only=PROGRAM to the options of this run."
        pytest.fail("\n\n".join([advice, *map(str, failures.values())]), pytrace=False)
    assert options.oracle_only or counts["steps that raise"] < counts["steps"] / 3, "the programs test too little"
    assert counts["steps"], "no program has that name"


@pytest.mark.rules
def test_each_intended_difference_is_in_the_newest_section_of_the_changelog() -> None:
    section = " ".join((ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1].split())
    assert [change.changelog for change in CHANGES if change.changelog not in section] == []
    assert [change.changelog for change in CHANGES if len(change.changelog.split()) < 4] == []


def differences_of(*steps: tuple[str, str, str]) -> list[Difference]:
    """Compare a program whose steps are given as a call, its old outcome, and its new one."""
    calls, old, new = zip(*steps, strict=True)
    program = Program("p", "Any", [Step(0, f"r{number}", call, []) for number, call in enumerate(calls)])
    return list(differences(Setup("new", "", 1, []), program, old, new))


@pytest.mark.rules
def test_no_intended_difference_covers_whatever_its_call_does() -> None:
    outcomes = [("1 | none", "2 | none"), ("1 | none", "1 | set of 1"), ("1 | none", "raises Unavailable | none")]
    unrelated = [difference for old, new in outcomes for difference in differences_of(("call", old, new))]
    for change in CHANGES:
        assert change.call, change.changelog
        if change.only_if is Change._field_defaults["only_if"]:
            assert not any(explanation(one, [change._replace(call="")]) for one in unrelated), change.changelog


@pytest.mark.quick
def test_a_change_explains_only_its_own_part_of_a_difference() -> None:
    ttl, result = Change("", "rpush", "ttl 1", "ttl 3"), Change("", "rpush", "^True", "^1")
    (both,) = differences_of(("db.rpush()", "True | ttl 1", "1 | ttl 3"))
    assert explanation(both, [ttl, result]) == [ttl, result]
    assert not explanation(both, [ttl])
    assert not explanation(both, [ttl, result._replace(call="lpush")])
    assert not explanation(both, [ttl, result._replace(only_if=lambda one: one.setup.nodes == "old")])


@pytest.mark.quick
def test_the_comparison_continues_until_a_difference_can_have_spread() -> None:
    result, state, later = ("a()", "1 | x", "2 | x"), ("b()", "1 | x", "1 | y"), ("c()", "1", "2")
    assert [one.step.call for one in differences_of(result, later)] == ["a()", "c()"]
    assert [one.step.call for one in differences_of(("e()", "1 | x", "raises TypeError | x"), later)] == ["e()"]
    assert [one.step.call for one in differences_of(state, later)] == ["b()"]
    assert [one.step.call for one in differences_of(result, ("d(r0)", "1", "2"), later)] == ["a()"]
