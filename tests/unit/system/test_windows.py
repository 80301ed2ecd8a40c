"""The pure wheel installs on Windows, where it cannot run. Its first use says so."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

AS_ON_WINDOWS = """
import asyncio, sys, pytest, zmq  # these need the real platform
sys.modules.update(fcntl=None, resource=None, termios=None)
sys.platform = "win32"
import gimmal.cli, gimmal.testing.plugin
for use in sys.argv[1:]:
    try:
        exec(use)
    except (ImportError, SystemExit) as error:
        print(error)
"""
USES = ("gimmal.App", "gimmal.connect", "gimmal.open_async", "gimmal.testing.LocalCluster", "gimmal.cli.main([])")


def test_the_plugin_loads_and_each_use_names_wsl() -> None:
    lines = subprocess.check_output([sys.executable, "-c", AS_ON_WINDOWS, *USES], text=True).splitlines()
    assert [(use, line) for use, line in zip(USES, lines, strict=True) if "WSL" not in line] == []
