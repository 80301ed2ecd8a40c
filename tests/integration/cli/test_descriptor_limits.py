"""The demo and the gateway raise a low limit of descriptors, also where the system refuses the hard limit."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, resource, sys
from gimmal.cli import main
from gimmal.cli.demo import chapters
from gimmal.gateway import server

def set_limit(kind, limits, real=resource.setrlimit):
    if not 0 <= limits[0] <= 10_240:  # as macOS does
        raise ValueError("current limit exceeds maximum limit")
    real(kind, limits)

def report(*_):
    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], flush=True)
    os._exit(0)

resource.setrlimit = set_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
chapters.run_chapters = server.Interpreters = report
main(sys.argv[1:])
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["demo", "redis --insecure --seeds=127.0.0.1:1"])
def test_the_limit_is_raised(command: str) -> None:
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM, *command.split()])) > 1_000
