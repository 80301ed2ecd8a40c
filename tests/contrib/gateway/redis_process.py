"""Runs `redis-server` or `valkey-server`, with which tests compare the gateway."""

import contextlib
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest

from gimmal.system.ports import free_ports
from tests.integration.waiting import wait_until

NEEDS_REDIS = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs: apt-get install redis-server")
NEEDS_VALKEY = pytest.mark.skipif(
    not shutil.which("valkey-server"), reason="needs: micromamba install -c conda-forge valkey-server"
)


def is_listening(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@contextlib.contextmanager
def redis_server(port: int = 0, program: str = "redis-server", *, options: str = "") -> Iterator[int]:
    """Yield the port of an empty server."""
    port = port or free_ports(1)[0]
    assert not is_listening(port), f"another program listens on port {port}, and the test would delete its data"
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", "", *options.split()]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: is_listening(port), f"{program} listens")
            yield port
        finally:
            server.kill()
