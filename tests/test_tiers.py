"""Each test runs in the gate of `.ci/run` or in what that postpones, except those with the mark `on_request`."""

import itertools
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests import tiers
from tests.tiers import FOLDERS_BY_MARK, PARTS, QUICK, ROOT, SECOND_TIER, STAGES, possible_stages, stages_of

pytestmark = pytest.mark.rules

SCRIPT = (ROOT / ".ci/run").read_text(encoding="utf-8")
POSTPONED = sorted(name for name, stage in STAGES.items() if stage.is_postponed)


def commands_of_ci(*options: str) -> list[str]:
    """Return the calls of make in the stages that `.ci/run` chooses for these options."""
    (choice,) = re.findall(r"^case .*?^esac$", SCRIPT, re.MULTILINE | re.DOTALL)
    lines = [choice, *re.findall(r"^runs\w*\(\) .*", SCRIPT, re.MULTILINE)]
    for condition, body in re.findall(r"^if (runs[ \w]*)[^\n]*\n(.*?)^fi$", SCRIPT, re.MULTILINE | re.DOTALL):
        commands = re.findall(r"^ +(make [^|#\n]*)", body, re.MULTILINE)
        lines += [f"if {condition}; then echo {command}; fi" for command in commands]
    return subprocess.check_output(["bash", "-ec", "\n".join(lines), "run", *options], text=True).splitlines()


def stages_of_ci(*options: str) -> list[str]:
    """Return the names of the stages of pytest that `.ci/run` runs with these options."""
    commands = [command.partition(" ARGS=")[0] for command in commands_of_ci(*options)]
    environment = {"PATH": os.environ["PATH"], "MAKEFLAGS": "--dry-run"}  # without the variables of a make around us
    printed = subprocess.check_output(["bash", "-ec", "\n".join(commands)], cwd=ROOT, env=environment, text=True)
    second_tier = [stage.name for part in re.findall(r"-m tests.tiers (\S+)", printed) for stage in PARTS[part]]
    return sorted([*re.findall(r"--stage=(\S+)", printed), *second_tier])


def test_the_full_run_has_each_stage_once() -> None:
    assert stages_of_ci("--all") == sorted(STAGES)


def test_each_stage_is_either_in_the_gate_or_postponed() -> None:
    assert stages_of_ci("--postponed") == POSTPONED
    assert sorted(stages_of_ci() + POSTPONED) == sorted(STAGES)


def test_each_test_has_a_stage_unless_it_runs_on_request() -> None:
    options = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["pytest"]["ini_options"]
    marks = {line.partition(":")[0] for line in options["markers"]} - {"on_request"}
    for count in range(len(marks) + 1):
        for choice in itertools.combinations(marks, count):
            assert set() < stages_of(set(choice)) <= set(STAGES.values()), choice


def test_the_gate_postpones_only_tests_that_start_processes_or_build() -> None:
    for mark in ("slow", "simulated", "also_compiled", "wheel_only", "source_only", "rules"):
        assert not any(stage.is_postponed for stage in stages_of({mark, "periphery", "alone"}))


def test_the_jobs_of_the_workflow_add_up_to_the_full_run() -> None:
    (matrix,) = re.findall(r"stage: \[(.*)\]", (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"))
    own_stages = re.findall(r"^if runs(?:_postponed)? (\w+)", SCRIPT, re.MULTILINE)
    assert sorted(matrix.split(", ")) == sorted([*own_stages, *(stage.name for stage in SECOND_TIER)])
    assert sorted(name for job in matrix.split(", ") for name in stages_of_ci(f"--stage={job}")) == sorted(STAGES)


@pytest.mark.parametrize(
    ("marks", "are_compiled"),
    [
        ("", {False}),
        ("also_compiled", {False, True}),
        ("wheel_only", {True}),
        ("wheel_only source_only", {False}),
        ("slow simulated", {True}),
        ("slow simulated source_only", {False}),
        ("processes", {True}),
        ("processes alone", {True}),
        ("processes periphery", {True}),
        ("processes quick", {False, True}),
        ("processes source_only", {False}),
        ("processes alone source_only", {False}),
    ],
)
def test_the_marks_decide_on_which_forms_of_the_package_a_test_runs(marks: str, are_compiled: set[bool]) -> None:
    assert {stage.is_compiled for stage in stages_of(set(marks.split()))} == are_compiled


@pytest.mark.parametrize(
    ("text", "is_imported"),
    [
        ("@pytest.mark.slow", True),
        ("pytestmark = pytest.mark.slow", False),
        ("pytestmark = pytest.mark.processes", False),
        ("pytestmark = pytest.mark.processes\n@pytest.mark.quick\n@pytest.mark.on_request", True),
    ],
)
def test_a_stage_imports_a_file_only_if_it_may_have_a_test_there(text: str, is_imported: bool, tmp_path: Path) -> None:
    file = tmp_path / "test_new.py"
    file.write_text(text, encoding="utf-8")
    assert (QUICK in possible_stages(file)) == is_imported


def test_each_folder_with_a_mark_exists() -> None:
    assert [name for names in FOLDERS_BY_MARK.values() for name in names if not (ROOT / "tests" / name).is_dir()] == []


@pytest.mark.parametrize("failing", [None, *SECOND_TIER])
def test_a_tier_shows_all_stages_and_fails_if_any_does(
    failing: tiers.Stage | None, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def command_of(stage: tiers.Stage, _: object) -> list[str]:
        return ["sh", "-c", f"echo output of {stage.name}; exit {int(stage is failing)}"]

    monkeypatch.setattr(tiers, "command_of", command_of)
    assert tiers.run(SECOND_TIER, []) == (failing is None)
    assert re.findall("output of (.*)", capfd.readouterr().out) == [one.name for one in SECOND_TIER]


def test_the_summary_names_the_failed_tests_of_an_earlier_stage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for name, body in (("slow", "raise OSError('no disk')"), ("wheel", "pass")):
        (tmp_path / f"test_{name}.py").write_text(f"def test_{name}(): {body}", encoding="utf-8")

    def command_of(stage: tiers.Stage, options: list[str]) -> list[str]:
        return [sys.executable, "-m", "pytest", *options, str(tmp_path / f"test_{stage.name}.py")]

    monkeypatch.setattr(tiers, "command_of", command_of)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    assert not tiers.run([tiers.SLOW, tiers.WHEEL], [])
    *_, failed_stage, failed_test, passed_stage = capfd.readouterr().out.splitlines()
    assert failed_stage.endswith("slow  FAILED")
    assert failed_test.endswith("test_slow: OSError: no disk")
    assert passed_stage.endswith("wheel")
