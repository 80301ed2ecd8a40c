"""The sockets of a client: no event is missed, although reading the state of a ZeroMQ socket may clear its signal."""

import asyncio
import time
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
import zmq

from gimmal.client.aio.network import AsyncNetworkClient
from gimmal.client.net.sockets import NodeSockets
from gimmal.client.net.transport import Transport
from gimmal.errors import ClientClosed, NoRoute
from gimmal.wire.codec import encode
from gimmal.wire.messages import Reply

NODE = "127.0.0.1:1"


class LateSocket:
    """A socket that receives a frame just after it was read. Reading its state then clears the signal."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.on_the_way = [encode(Reply(b"", 0, 0, 0, 0, (), (), ()))] * 2

    def recv(self, flags: int) -> bytes:
        if not self.frames:
            raise zmq.Again
        return self.frames.pop(0)

    def getsockopt(self, option: int) -> int:
        assert option == zmq.EVENTS
        self.frames, self.on_the_way = self.frames + self.on_the_way[:1], self.on_the_way[1:]
        return int(zmq.POLLOUT) | (int(zmq.POLLIN) if self.frames else 0)

    def close(self) -> None:
        """There is nothing to close."""


@pytest.mark.parametrize("is_ready", [True, False])
def test_a_frame_that_arrives_while_the_state_is_read_is_received(*, is_ready: bool) -> None:
    pump, socket = Transport([NODE], None), LateSocket()
    sockets: dict[str, Any] = {NODE: socket}
    pump._socket_by_address, pump._received_frames_by_address = sockets, {NODE: deque()}
    link = pump.core.links[NODE]
    link.is_ready = is_ready
    assert pump.receive(NODE) == ([], False)
    assert not socket.frames + socket.on_the_way
    assert link.is_ready
    pump.close()


def test_a_client_connects_later_if_there_are_no_free_descriptors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tried: list[str] = []

    def fail(sockets: object, address: str) -> None:
        tried.append(address)
        raise NoRoute(f"cannot connect to {address}")

    pump = Transport([NODE], None)
    table: Any = object()
    pump.core.table = table
    monkeypatch.setattr(NodeSockets, "open", fail)
    for _ in range(2):
        pump.update_sockets()
    assert tried == [NODE] * 2
    assert len(caplog.records) == 1
    assert f"cannot connect to {NODE}" in caplog.text
    monkeypatch.undo()
    pump.update_sockets()
    assert list(pump._socket_by_address) == [NODE]
    pump.close()


def test_a_link_counts_as_new_from_the_time_its_socket_opens() -> None:
    transport = Transport([NODE], None)
    link = transport.core.links[NODE]
    link.opened_at -= 60.0  # the client was idle
    began_at = time.monotonic()
    transport.update_sockets()
    assert link.opened_at >= began_at
    transport.close()


@pytest.mark.source_only
def test_an_asyncio_client_connects_when_descriptors_are_free_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(sockets: object, address: str) -> None:
        raise NoRoute(f"cannot connect to {address}")

    async def scene() -> dict[int, str]:
        exchange = AsyncNetworkClient((NODE,), None)
        table: Any = SimpleNamespace(level=0)
        exchange.core.table = table
        monkeypatch.setattr(NodeSockets, "open", fail)
        monkeypatch.setattr(exchange.core, "tick", lambda _: [])
        exchange._update_sockets()
        assert exchange._transport.ready_addresses([NODE]) == []
        monkeypatch.undo()
        exchange._tick()
        watched = dict(exchange._watched)
        exchange.close("the test is over")
        return watched

    assert list(asyncio.run(scene()).values()) == [NODE]


def test_cluster_info_reads_no_socket_in_another_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """In another thread or a forked child, that would use sockets which belong to the first loop."""
    read_from: list[str] = []

    async def at_home() -> AsyncNetworkClient:
        client = AsyncNetworkClient((NODE,), None)
        monkeypatch.setattr(client, "_look", read_from.append)
        monkeypatch.setattr(client, "_watched", {0: NODE})
        return client

    client = asyncio.run(at_home())
    with pytest.raises(ClientClosed, match="another event loop"):
        asyncio.run(client.cluster_info(1.0))
    client.close("the test is over")
    assert read_from == []
