"""The quick check of Windows, which needs no Wine: a process without the names that Windows lacks uses the package.

`tests/windows` runs a real Python for Windows.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

AS_ON_WINDOWS = """
import asyncio, concurrent.futures.thread, contextlib, importlib, io, json, multiprocessing.connection, os, pkgutil
import select, signal, socket, sys, time, types, uuid, zoneinfo
import pydantic, pytest, rich.progress, typer, zmq  # the libraries need the real platform

for module, names in (
    (os, "chown fdatasync fork geteuid killpg O_CLOEXEC pread pwrite register_at_fork set_blocking uname"),
    (select, "epoll poll POLLIN"),
    (signal, "pthread_sigmask SIGCONT SIGHUP SIGKILL SIGSTOP"),
    (socket, "MSG_DONTWAIT"),
    (time, "clock_gettime CLOCK_BOOTTIME CLOCK_MONOTONIC"),
):
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(fcntl=None, resource=None, termios=None, msvcrt=types.ModuleType("msvcrt"))
sys.platform = "win32"

import gimmal, gimmal.cli, gimmal.testing
needs_extras_or_runs = ("gimmal.contrib.", "gimmal.__main__", "gimmal.gateway.lua.worker")
for found in pkgutil.walk_packages(gimmal.__path__, "gimmal."):
    if not found.name.startswith(needs_extras_or_runs):
        importlib.import_module(found.name)

def outcome_of(use):
    with contextlib.redirect_stderr(io.StringIO()) as problem:
        try:
            assert eval(use) == 2, use
        except gimmal.ConfigError as error:
            return str(error)
    return problem.getvalue()

print(json.dumps({use: outcome_of(use) for use in sys.argv[1:]}))
"""
NEED_POSIX = (
    "gimmal.open('state')",
    "gimmal.open_async('state')",
    "gimmal.connect('gimmal:///state')",
    "gimmal.testing.LocalCluster()",
    *(f"gimmal.cli.main(['{command}'])" for command in ("node", "dev", "demo", "redis")),
    "gimmal.cli.main(['get', 'key', '--seeds', 'gimmal:///state'])",
    "gimmal.cli.main(['backup', 'file', '--from-data-dir', 'data'])",
)


def test_all_modules_load_and_each_use_of_a_node_names_docker(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", AS_ON_WINDOWS, *NEED_POSIX], text=True, cwd=tmp_path)
    outcomes = json.loads(output)
    assert {use: outcomes[use] for use in NEED_POSIX if "docker compose up" not in outcomes[use]} == {}
    assert list(tmp_path.iterdir()) == []
