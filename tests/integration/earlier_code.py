"""Exports the package of an earlier commit from the git history, for tests of upgrades."""

import shutil
import subprocess
from pathlib import Path

import pytest

PREVIOUS_RELEASE = "a8f0d86c"
"""The tag or the commit of the release before this one, 0.10.0."""

_GIT = ("git", "-C", str(Path(__file__).parents[2]))


def export_package(commit: str, directory: Path, *, may_skip: bool = True) -> None:
    """Write the package `gimmal` of a commit into a new directory.

    The test is skipped without git, and with `may_skip` also if this copy of the repository lacks the history.
    """
    if shutil.which("git") is None:
        pytest.skip(f"git is not installed, so the code of {commit} is not available")
    archive = directory.with_suffix(".zip")
    export = subprocess.run([*_GIT, "archive", "-o", archive, commit, "gimmal"], capture_output=True, check=False)
    if export.returncode:
        depth = subprocess.run([*_GIT, "rev-parse", "--is-shallow-repository"], capture_output=True, check=False)
        if may_skip and depth.stdout.strip() != b"false":
            pytest.skip(f"this copy has no git history with {commit}: use a complete clone")
        pytest.fail(f"cannot export {commit}: {export.stderr.decode()}")
    shutil.unpack_archive(archive, directory)
