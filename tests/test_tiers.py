"""Each test is in a tier, and `make test`, `.ci/run` and `make test-all` run the tiers that they should."""

import os
import re
import subprocess
import sys

import pytest

from tests.tiers import ROOT, SHARDS, TIERS, Kind, is_within, kind_of, shard_of

FILES = sorted(
    file.relative_to(ROOT).as_posix()
    for pattern in ("test_*.py", "*_test.py")
    for file in ROOT.glob(f"tests/**/{pattern}")
)
TESTS = [*(f"{file}::test_one" for file in FILES), *Kind.ALONE.value]
"""All tests of a file have the same kind, except those that run alone. So one name stands for all of them."""
IN_A_TIER = [test for test in TESTS if kind_of(test) is not Kind.ON_REQUEST]


def tiers_run_by(*commands: str) -> list[str]:
    """Return the tiers that commands of make would run, without the variables of a make that runs this test."""
    environment = {"PATH": os.environ["PATH"], "MAKEFLAGS": "--dry-run"}
    printed = subprocess.check_output(["bash", "-ec", "\n".join(commands)], cwd=ROOT, env=environment, text=True)
    return re.findall(r"-m tests\.tiers (\w+)", printed)


def runs_of(test: str, tiers: list[str], *, is_slow: bool, shard: int | None = None) -> int:
    """Return how many stages of the tiers both collect and select a test."""
    return sum(
        any(is_within(test, root) for root in stage.roots())
        and TIERS[name].selects(test, is_slow=is_slow, shard=shard, stage=stage.name)
        for name in tiers
        for stage in TIERS[name].stages
    )


def test_each_file_of_tests_has_a_kind() -> None:
    assert [file for file in FILES if kind_of(file) is None] == [], "add the folder to a Kind in tests/tiers.py"


def test_each_path_of_a_kind_has_tests() -> None:
    files = [path.partition("::")[0] for kind in Kind for path in kind.value]
    assert [path for path in files if not any(is_within(file, path) for file in FILES)] == []


def test_make_check_and_make_test_run_each_test_that_is_not_slow_once() -> None:
    tiers = tiers_run_by("make check test")
    always_slow = Kind.PACKAGES, Kind.ALONE
    tests = [test for test in IN_A_TIER if kind_of(test) not in always_slow]
    assert [test for test in tests if runs_of(test, tiers, is_slow=False) != 1] == []


@pytest.mark.parametrize("is_slow", [False, True])
def test_make_test_all_runs_each_test_once_and_then_the_wheel(is_slow: bool) -> None:
    *tiers, last = tiers_run_by("make test-all")
    assert [test for test in IN_A_TIER if runs_of(test, tiers, is_slow=is_slow) != 1] == []
    assert last == "wheel"


def test_the_shards_of_ci_have_each_test_except_the_slow_mutants() -> None:
    commands = re.findall(r"^make .*", (ROOT / ".ci/run").read_text(encoding="utf-8"), re.MULTILINE)
    tiers = tiers_run_by(*commands)
    assert "wheel" in tiers
    on_source = [name for name in tiers if name != "wheel"]
    in_each, in_one = [1] * len(SHARDS), [0] * (len(SHARDS) - 1) + [1]
    for test in IN_A_TIER:
        assert [runs_of(test, on_source, is_slow=False, shard=shard) for shard in SHARDS] == in_each, test
        runs = sorted(runs_of(test, on_source, is_slow=True, shard=shard) for shard in SHARDS)
        if kind_of(test) is Kind.COMPILED:
            assert sorted(runs_of(test, ["wheel"], is_slow=True, shard=shard) for shard in SHARDS) == in_one, test
        elif kind_of(test) in (Kind.PURE, Kind.RULES):
            assert runs == in_each, test
        elif kind_of(test) is not Kind.MUTANTS:
            assert runs == in_one, test


def test_pytest_divides_the_slow_tests_of_a_file_between_the_shards() -> None:
    def collected(*options: str) -> list[str]:
        command = sys.executable, "-m", "pytest", "--collect-only", "-q", "tests/test_packages.py", *options
        return re.findall(r"^tests/.*", subprocess.check_output(command, cwd=ROOT, text=True), re.MULTILINE)

    tests = collected()
    shard = shard_of(tests[0])
    in_shard = collected("--tier=ci", f"--shard={shard}")
    assert in_shard == [test for test in tests if shard_of(test) == shard]
    assert in_shard != tests
