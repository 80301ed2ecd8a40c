"""One seed address that is several processes, of which only one serves."""

import asyncio
import itertools
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import zmq

import gimmal
from gimmal.client.net import resolver, seeds
from gimmal.client.net.diagnosis import WrongKey, explain
from gimmal.security.key_pairs import ClientKey
from gimmal.testing import LocalCluster
from tests.integration.node.test_node_process import node
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.unit.client.net.name_service import Names
from tests.unit.client.net.test_endpoint_search import listening, refusing

pytestmark = pytest.mark.slow


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


@contextmanager
def load_balancer(*ports: int, opened: list[int] | None = None) -> Iterator[str]:
    """Provide an address whose connections lead to these ports, in this order. The last one gets all further ones.

    `opened` gets the port of each connection.
    """
    upcoming = itertools.chain(ports, itertools.repeat(ports[-1]))

    class Forwarder(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            port = next(upcoming)
            if opened is not None:
                opened.append(port)
            with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as backend:
                other = {self.request: backend, backend: self.request}
                while data := (source := select.select(list(other), [], [])[0][0]).recv(65_536):
                    other[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """The port of a node that serves, and of each kind of process that does not."""
    with ExitStack() as stack:
        serving = stack.enter_context(node(tmp_path_factory.mktemp("serving"), "--partitions=4"))
        empty = stack.enter_context(node(tmp_path_factory.mktemp("empty"), "--name=empty", "--join=127.0.0.1:1"))
        serving.wait_until_serving()
        wait_until(lambda: resolver.find_endpoint(empty.client).endpoint is not None, "the empty node listens")
        yield {
            "serving": port_of(serving.client),
            "empty": port_of(empty.client),
            "stopped": stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1],
            "blocked": listening(stack, zmq.ROUTER)[0],  # only the thread of ZeroMQ runs
            "exited": refusing(stack),
        }


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeds, "SEED_HANGS_AFTER_S", 0.3)


def test_a_client_tries_the_processes_behind_a_load_balancer(ports: dict[str, int]) -> None:
    order = [ports[kind] for kind in ("empty", "stopped", "blocked", "exited", "serving")]
    with load_balancer(*order) as seed, gimmal.connect(seed, timeout=PATIENCE_S) as db:
        assert db.set("key", 1)


def test_a_client_tries_the_addresses_of_a_name(ports: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    names = Names()
    names.ends["all.test"] = [("127.0.0.1", ports["empty"]), ("::1", ports["exited"]), ("127.0.0.1", ports["serving"])]
    monkeypatch.setattr(socket, "getaddrinfo", names.look_up)
    monkeypatch.setattr(resolver, "_ENDPOINTS_MAX", 1)  # the empty node is the first to greet

    async def use() -> None:
        async with gimmal.connect_async("all.test:1", timeout=PATIENCE_S) as db:
            assert await db.set("key", 1)

    asyncio.run(use())


@pytest.mark.parametrize("first", ["empty", "blocked"])
def test_a_client_asks_its_seed_again_when_all_nodes_have_moved(
    ports: dict[str, int], first: str, tmp_path: Path
) -> None:
    flags = "--partitions=4", "--name=moving", f"--data-dir={tmp_path / 'data'}"
    names = Names()
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(socket, "getaddrinfo", names.look_up)
        patch.setattr(resolver, "_ENDPOINTS_MAX", 1)
        db = None
        for _ in range(2):  # each start has other ports
            with node(tmp_path, *flags) as moving:
                moving.wait_until_serving()
                names.ends["all.test"] = [("127.0.0.1", ports[first]), ("127.0.0.1", port_of(moving.client))]
                db = db or stack.enter_context(gimmal.connect("all.test:1", timeout=PATIENCE_S))
                assert db.set("key", 1)


@pytest.mark.parametrize("words", [("status",), ("rebalance", "--pause")])
def test_a_command_finds_the_cluster_behind_a_load_balancer(
    ports: dict[str, int], words: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    with load_balancer(ports["empty"], ports["serving"]) as seed:
        status, output, error = Shell(capsys)(*words, "--seeds", seed)
    assert status == 0, output + error


def test_one_bad_process_is_no_reason_to_change_the_credentials(
    ports: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(nodes=1, partitions=4, auth=True) as cluster:
        key, secure = cluster._key, port_of(cluster.addresses["n1"])
        assert isinstance(key, ClientKey)
        for order in ([secure, ports["stopped"]], [secure, secure, ports["exited"], ports["exited"], secure]):
            with load_balancer(*order) as seed:
                assert not isinstance(explain(seed, key), WrongKey)
        with load_balancer(*[ports["stopped"]] * 3, secure) as seed:
            gimmal.connect(seed, key_file=key, timeout=PATIENCE_S).close()
        names = Names()
        names.ends["all.test"] = [("127.0.0.1", ports["empty"]), ("127.0.0.1", secure)]
        monkeypatch.setattr(socket, "getaddrinfo", names.look_up)
        monkeypatch.setattr(resolver, "_ENDPOINTS_MAX", 1)
        wait_until(lambda: not isinstance(explain("all.test:1", key), WrongKey), "the second node is examined")
