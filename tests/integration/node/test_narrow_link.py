"""Two real nodes, with a link between them that is narrow but loses nothing."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest

import gimmal
from gimmal.system.ports import free_places
from tests.integration.node.test_node_process import node
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

_BYTES_PER_S = 2 * 2**20
_VALUE = bytes(4 * 2**20)


@contextmanager
def pacing_proxy(target: str, carried: list[int]) -> Iterator[str]:
    """Return an address that forwards each connection to `target` at `_BYTES_PER_S`. `carried` gets the sizes."""
    host, _, port = target.rpartition(":")

    def forward(source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65_536):
                carried.append(len(data))
                time.sleep(len(data) / _BYTES_PER_S)
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    class Forwarder(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection((host, int(port))) as server:
                back = threading.Thread(target=forward, args=(server, self.request))
                back.start()
                forward(self.request, server)
                back.join()

    with ThreadingTCPServer(("127.0.0.2", 0), Forwarder) as proxy:  # on 127.0.0.1 it could take the port of a node
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield f"127.0.0.2:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def test_a_value_that_needs_seconds_on_a_link_travels_once(tmp_path: Path) -> None:
    places, carried = free_places(2), list[int]()
    with ExitStack() as stack:
        proxies = [stack.enter_context(pacing_proxy(place.peer, carried)) for place in places]
        shared = ["--bootstrap", "--expect=2", "--replicas=2", "--partitions=2", f"--join={','.join(proxies)}"]
        for number, (place, proxy) in enumerate(zip(places, proxies, strict=True)):
            flags = [f"--{port}={address}" for port, address in place.by_setting().items()]
            stack.enter_context(node(tmp_path, f"--name=n{number}", *shared, *flags, f"--advertise-peer={proxy}"))
        db = stack.enter_context(gimmal.connect(places[0].client, timeout=PATIENCE_S))
        sizes_bytes = []

        def writes_without_a_change_of_the_table() -> bool:
            """A process that stalls may be fenced, and then gets the value again."""
            db.set("key", b"")
            version, before_bytes = db.cluster().table_version, sum(carried)
            db.set("key", _VALUE)
            db.set("key", b"")  # it follows any copy that is still on its way
            sizes_bytes.append(sum(carried) - before_bytes)
            return db.cluster().table_version == version

        wait_until(writes_without_a_change_of_the_table, "the table stays while a large value is written")
        assert len(_VALUE) < sizes_bytes[-1] < 1.5 * len(_VALUE)
