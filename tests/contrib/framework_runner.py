"""Runs the tests of a framework in a pytest process of their own. `framework_suites` connects them with gimmal."""

import fcntl
import os
import re
import subprocess
import sys
import zlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.doc_pages import ROOT

SUITES = Path(__file__).with_name("framework_suites")
_RUNS_MAX = 4
_SETTINGS = "[pytest]\nasyncio_mode = auto\ntimeout = 120\naddopts = -q -rfEs --tb=short --disable-warnings\n"
_PLUGINS = "pytest_asyncio.plugin,pytest_mock,pytest_timeout"
# They run with the locked pytest, and without their dependencies, so a new release could break them.
_PACKAGES = (
    "marshmallow==4.4.0",
    "psutil==7.2.2",
    "pytest-asyncio==1.5.0",
    "pytest-lazy-fixtures==1.4.1",
    "pytest-mock==3.17.0",
    "pytest-xprocess==1.0.2",
)


def packages_directory(names: tuple[str, ...]) -> Path:
    """Return a directory with packages, without dependencies. In the environment, they would affect all tests."""
    directory = Path(sys.prefix) / f"suite-packages-{zlib.crc32(repr(names).encode()):08x}"
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            options = "--quiet", "--disable-pip-version-check", "--no-deps", f"--target={directory}.new"
            subprocess.run([sys.executable, "-m", "pip", "install", *options, *names], check=True)
            directory.with_suffix(".new").rename(directory)
    return directory


def environment_with(requirements: Sequence[str]) -> Path:
    """Return the directory of programs of a virtual environment with these packages. It is made once, and kept."""
    directory = Path(sys.prefix) / f"environment-{zlib.crc32(repr(requirements).encode()):08x}"
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            subprocess.run([uv(), "venv", "--quiet", "--clear", "--python", sys.executable, directory], check=True)
            subprocess.run([uv(), "pip", "install", "--quiet", "--python", directory, *requirements], check=True)
            (directory / "complete").touch()
    return directory / "bin"


def uv() -> Path:
    """Return the installer uv, for large sets of packages with which pip would take minutes."""
    return packages_directory(("uv",)) / "bin/uv"


def run_suite(arguments: list[str | Path], source: Path, url: str, directory: Path) -> Counter[str]:
    """Return the numbers of passed, skipped, deselected and repeated tests. `source` has the modules that they import.

    Many of these tests assume that an operation takes a few milliseconds. So one that fails runs up to four times.
    """
    settings = directory / "pytest.ini"
    settings.write_text(f"{_SETTINGS}cache_dir = {directory / 'cache'}\n", encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-c", settings, f"--rootdir={ROOT}", "--noconftest", "--last-failed"]
    environment = {
        **os.environ,
        "GIMMAL_URL": url,
        "PYTHONPATH": f"{SUITES}:{packages_directory(_PACKAGES)}",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": _PLUGINS,
    }
    total = Counter[str]()
    for run in range(_RUNS_MAX):
        words = [str(word) for word in (*command, *arguments)]
        done = subprocess.run(words, cwd=source, env=environment, capture_output=True, text=True, check=False)
        print(done.stdout, done.stderr)
        assert done.returncode in (0, 1), "the suite did not run"
        summary = done.stdout.rstrip().rpartition("\n")[2]
        counts = Counter({outcome: int(number) for number, outcome in re.findall(r"(\d+) (\w+)", summary)})
        total["passed"] += counts["passed"]
        if run == 0:
            total.update(skipped=counts["skipped"], deselected=counts["deselected"], repeated=counts["failed"])
        if done.returncode == 0:
            return total
    raise AssertionError(f"tests failed in each of {_RUNS_MAX} runs: {summary}")
