"""A client whose connections are lost without a sign, as after a freeze of its process or a change of its VPN."""

import select
import socket
import threading
from contextlib import suppress
from pathlib import Path

import pytest

import gimmal
from tests.integration.client.test_forwarded_ports import Tunnel
from tests.integration.client.test_seeds import port_of
from tests.integration.node.test_node_process import free_addresses, node
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.slow


class ForgetfulTunnel(Tunnel):
    """After `forget_connections`, it drops all bytes of the connections that were open, without closing them."""

    def __init__(self, target: str) -> None:
        self._is_forgotten = threading.Event()
        super().__init__(target)

    def forget_connections(self) -> None:
        is_forgotten, self._is_forgotten = self._is_forgotten, threading.Event()
        is_forgotten.set()

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        is_forgotten = self._is_forgotten
        with suppress(OSError), socket.create_connection(("127.0.0.1", port_of(self.target))) as backend:
            other = {request: backend, backend: request}
            while True:
                (source, *_), _, _ = select.select(list(other), [], [])
                if is_forgotten.is_set() or not (data := source.recv(65_536)):
                    break
                other[source].sendall(data)
            while is_forgotten.is_set() and request.recv(65_536):
                pass


def test_the_first_write_continues_on_the_new_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    (address,) = free_addresses(1)
    timeout = 5.0 if request.config.getoption("--full") else PATIENCE_S
    # No timer repeats an inquiry in time, so the write succeeds only if the client notices the new connection.
    monkeypatch.setattr("gimmal.client.core.retry.backoff_s", lambda *_: 2 * PATIENCE_S)
    monkeypatch.setattr(
        "gimmal.client.core.retry.Retries._time_of_next_attempt", lambda _, call, pause_s, now: now + pause_s
    )
    with (
        ForgetfulTunnel(address) as tunnel,
        node(tmp_path, f"--client={address}", f"--advertise-client={tunnel.address}"),
    ):
        with gimmal.connect(tunnel.address, timeout=PATIENCE_S) as db:
            assert db.incr("key") == 1
            tunnel.forget_connections()
            assert db.incr("key", timeout=timeout) == 2
        tunnel.shutdown()
