"""`[::]` means all addresses of the machine, on each port of a node and on that of the gateway."""

import os
import secrets
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from gimmal.cli import main
from gimmal.system.ports import NODE_PORT_COUNT, free_run
from tests.integration.node import without_ipv6
from tests.integration.waiting import PATIENCE_S, wait_until


def accepts(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), PATIENCE_S).close()
    except OSError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("has_ipv6", [True, False])
def test_one_address_serves_ipv4_and_ipv6(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ipv6: bool) -> None:
    if has_ipv6:
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6")
    elif without_ipv6.SOCKET_CALL is None:
        pytest.skip("this machine cannot imitate a kernel without IPv6")
    program, advertised = (["-m", "gimmal"], "::1") if has_ipv6 else ([without_ipv6.__file__], "127.0.0.1")
    first, password = free_run(NODE_PORT_COUNT + 1), secrets.token_hex()
    *_, http, gateway = ports = *range(first, first + 4), first + NODE_PORT_COUNT  # with keys, not all have a read port
    monkeypatch.chdir(tmp_path)
    assert main(["auth", "new", "cluster"]) == 0
    environment = os.environ | {"GIMMAL_KEY_FILE": "cluster.key", "GIMMAL_CLUSTER_KEY_FILE": "cluster.key"}
    with ExitStack() as stack:

        def start(command: str, **variables: str) -> None:
            process = subprocess.Popen([sys.executable, *program, *command.split()], env=environment | variables)
            stack.enter_context(process)
            stack.callback(process.terminate)

        start(f"node --listen [::]:{first} --http [::]:{http} --advertise {advertised} --partitions 4 --storage memory")
        start(f"redis --listen [::]:{gateway} --seeds 127.0.0.1:{first}", GIMMAL_REDIS_PASSWORD=password)
        wait_until(lambda: all(accepts("127.0.0.1", port) for port in ports), "all ports accept IPv4")
        assert {accepts("::1", port) for port in ports} == {has_ipv6}
        with redis.Redis("127.0.0.1", gateway, password=password, socket_timeout=PATIENCE_S) as client:
            assert client.set("greeting", "hello")
            assert "b'127.0.0.1'" in str(client.execute_command("CLUSTER", "SLOTS"))
