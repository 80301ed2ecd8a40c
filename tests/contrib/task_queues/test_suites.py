"""Runs the tests of kombu and dramatiq from their source distributions, each suite in a process of its own."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.contrib.sources import source_of

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(600)]

_HERE = Path(__file__).parent


def run_suite(package: str, url: str, *arguments: str) -> str:
    """Run pytest in the source of a package, and return its summary."""
    options = "-q", "-rsfE", "--tb=short", "--show-capture=no", "-c", os.devnull, "--rootdir=.", "--noconftest"
    plugins = "-p", "no:cacheprovider", "-p", "pytest_timeout", "--timeout=60", "--import-mode=importlib"
    environment = {**os.environ, "GIMMAL_URL": url, "PYTHONPATH": str(_HERE), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = sys.executable, "-m", "pytest", *options, *plugins, *arguments
    done = subprocess.run(command, cwd=source_of(package), env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return f"{package}:\n" + done.stdout.rpartition("==\n")[2]


def test_suite_of_kombu(url: str, report: Callable[[str], None]) -> None:
    report(run_suite("kombu", url, str(_HERE / "kombu_suite.py")))


def test_suite_of_dramatiq(url: str, report: Callable[[str], None]) -> None:
    """The other modules test rate limiters, the command line, RabbitMQ, the stub, or code that needs no broker."""
    modules = (
        "actors",
        "callbacks",
        "composition",
        "encoders",
        "generic_actors",
        "messages",
        "redis",
        "results",
        "worker",
    )
    report(run_suite("dramatiq", url, "-p", "dramatiq_suite", *(f"tests/test_{module}.py" for module in modules)))
