"""`.ci/run` runs each test, except those that `tests/tiers.py` leaves for a request."""

import os
import re
import subprocess

import pytest

from tests import tiers
from tests.tiers import GROUP_BY_PATH, ON_REQUEST, ROOT, STAGES_BY_TARGET, roots_of, stage_of

FILES = sorted(
    file.relative_to(ROOT).as_posix()
    for pattern in ("test_*.py", "*_test.py")
    for file in ROOT.glob(f"tests/**/{pattern}")
)
SINGLE_TESTS = [path for path in GROUP_BY_PATH if "::" in path]


def targets_of_ci() -> list[str]:
    """Return the targets whose stages `.ci/run` would run, without the variables of a make that runs this test."""
    commands = re.findall(r"^make .*", (ROOT / ".ci/run").read_text(encoding="utf-8"), re.MULTILINE)
    environment = {"PATH": os.environ["PATH"], "MAKEFLAGS": "--dry-run"}
    printed = subprocess.check_output(["bash", "-ec", "\n".join(commands)], cwd=ROOT, env=environment, text=True)
    return re.findall(r"-m tests\.tiers ([\w-]+)", printed)


@pytest.mark.parametrize("is_slow", [False, True])
def test_ci_runs_the_stage_of_each_test_once(is_slow: bool) -> None:
    stages = [stage for target in targets_of_ci() for stage in STAGES_BY_TARGET[target]]
    for test in (*FILES, *SINGLE_TESTS):
        stage = stage_of(test, is_slow=is_slow)
        assert stage is not None, f"add the folder of {test} to a group in tests/tiers.py"
        assert stages.count(stage) == (0 if stage is ON_REQUEST else 1), test
        assert test.startswith(tuple(roots_of(stage)))


def test_each_path_of_a_group_exists() -> None:
    for path in GROUP_BY_PATH:
        file, _, function = path.partition("[")[0].partition("::")
        assert (ROOT / file).exists()
        assert not function or f"def {function}(" in (ROOT / file).read_text(encoding="utf-8"), path


@pytest.mark.parametrize("failing", [None, *STAGES_BY_TARGET["test-all"]])
def test_a_tier_shows_all_stages_and_fails_if_any_does(
    failing: tiers.Stage | None, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def command_of(stage: tiers.Stage, _: object) -> list[str]:
        return ["sh", "-c", f"echo output of {stage.name}; exit {int(stage is failing)}"]

    monkeypatch.setattr(tiers, "command_of", command_of)
    assert tiers.run("test-all", []) == (failing is None)
    assert re.findall("output of (.*)", capfd.readouterr().out) == [one.name for one in STAGES_BY_TARGET["test-all"]]
