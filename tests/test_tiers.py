"""`.ci/run` runs each test, except those with the mark `on_request`."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests import tiers
from tests.tiers import FOLDERS_BY_MARK, QUICK, ROOT, SECOND_TIER, STAGES, possible_stages, stages_of

pytestmark = pytest.mark.rules


def test_ci_runs_each_stage_once() -> None:
    commands = re.findall(r"^make [^|\n]*", (ROOT / ".ci/run").read_text(encoding="utf-8"), re.MULTILINE)
    environment = {"PATH": os.environ["PATH"], "MAKEFLAGS": "--dry-run"}  # without the variables of a make around us
    printed = subprocess.check_output(["bash", "-ec", "\n".join(commands)], cwd=ROOT, env=environment, text=True)
    second_tier = [stage.name for stage in SECOND_TIER] * printed.count("-m tests.tiers")
    assert sorted([*re.findall(r"--stage=(\S+)", printed), *second_tier]) == sorted(STAGES)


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
    assert tiers.run([]) == (failing is None)
    assert re.findall("output of (.*)", capfd.readouterr().out) == [one.name for one in SECOND_TIER]
