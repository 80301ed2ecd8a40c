"""The loop of a node, run inside the test: what it does with what its core asks for."""

import asyncio
import logging
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from gimmal.admin.requests import ask_status
from gimmal.node.clocks import read_clocks
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.node.net.authenticator import AccessControl
from gimmal.node.net.sockets import ClientSocket
from gimmal.node.run import serve
from gimmal.node.server import Server
from gimmal.node.storage.files import LogFiles
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.security import key_pairs
from gimmal.security.curve import connecting_options
from gimmal.system.ports import free_places
from gimmal.wire import limits
from gimmal.wire.codec import encode
from gimmal.wire.messages import FetchLogEnds, Message, Status
from gimmal.wire.peer_messages import BLANK, PeerMessage, View
from tests.harness.cluster.single_node import config_of

TOO_LONG = "x" * (limits.MESSAGE_BYTES_MAX + 1)


class Garrulous(NodeCore):
    """A core that has something to say, at every turn, that is too long to be sent."""

    def drain(self) -> list[tuple[bytes, Message]]:
        return [(b"client", Status(b"", 0, 0, 0, (("text", TOO_LONG),)))]

    def drain_for_nodes(self) -> list[tuple[str, PeerMessage]]:
        return [("127.0.0.1:1", View(*BLANK, False, (("n1", 1, 0, 0, TOO_LONG, 0, None),)))]


@pytest.mark.source_only
def test_what_is_too_long_is_dropped_and_told_of_once_and_the_node_goes_on(caplog: pytest.LogCaptureFixture) -> None:
    (place,) = free_places(1)
    config = NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub)
    core = Garrulous(config_of("a"), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    server = Server(core, config, None)

    async def run() -> None:
        running = asyncio.ensure_future(serve(server))
        while int(core.transport_status()["dropped_messages"]) < 6 and not running.done():
            await asyncio.sleep(0.01)
        server.stop()
        await running

    with caplog.at_level(logging.ERROR):
        asyncio.run(run())
    (line,) = [text for text in caplog.messages if "dropped" in text]
    assert "Status" in line
    assert "cannot send a" in line


@pytest.mark.source_only
def test_the_free_space_of_the_disk_is_checked_periodically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spaces = iter([(10, 1_000)])
    monkeypatch.setattr("gimmal.node.server._DISK_SPACE_EVERY_S", 0.01)
    monkeypatch.setattr(WriteAheadLog, "space", lambda _: next(spaces, (900, 1_000)))
    (place,) = free_places(1)
    config = NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub, data_dir=tmp_path, storage="disk")
    core = NodeCore(config_of("a", data_dir=tmp_path), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    server = Server(core, config, None, log=WriteAheadLog(LogFiles(tmp_path), b""))

    async def run() -> None:
        running = asyncio.ensure_future(serve(server))
        async with asyncio.timeout(5.0):
            while "disk space: new data is accepted again" not in caplog.messages:
                await asyncio.sleep(0.01)
        server.stop()
        await running

    with caplog.at_level(logging.INFO):
        asyncio.run(run())
    assert any(text.startswith("disk space: new data is refused: the disk is full") for text in caplog.messages)


@pytest.mark.source_only
def test_the_core_is_told_of_an_end_that_was_found_between_the_events_of_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (place,) = free_places(1)
    core = NodeCore(config_of("a"), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    peers: list[bytes] = []
    ended: list[bytes] = []
    monkeypatch.setattr(core.data, "reject", lambda peer, error, now: peers.append(peer))
    monkeypatch.setattr(core.data, "on_connection_ended", lambda peer, now: ended.append(peer))
    server = Server(core, NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub), None)

    async def run() -> None:
        running = asyncio.ensure_future(serve(server))
        with zmq.Context() as context, context.socket(zmq.DEALER) as client:
            client.connect(f"tcp://{place.client}")
            client.send(b"not a message")
            while not peers:
                await asyncio.sleep(0.01)
        while server._clients.connections.is_open(peers[0]):
            pass  # without the loop, which would find the event itself
        async with asyncio.timeout(5.0):
            while not ended:
                await asyncio.sleep(0.01)
        server.stop()
        await running

    asyncio.run(run())
    assert ended == peers


@pytest.mark.source_only
@pytest.mark.parametrize("reply", ["result", "no permission", "wrong address"])
def test_a_message_whose_signal_a_reply_has_cleared_is_read(
    reply: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, send, replies = encode(FetchLogEnds(b"", 0, 0, 0)), ClientSocket.send, list[bytes]()

    def send_after_next_request(socket: ClientSocket, peer: bytes, frame: bytes) -> bool:
        client.send(request)
        while not socket.has_more():
            pass  # this always clears the signal, which a send does only at times
        replies.append(frame)
        return send(socket, peer, frame)

    monkeypatch.setattr(ClientSocket, "send", send_after_next_request)
    monkeypatch.setattr(Server, "_find_missed_signals", lambda _: None)
    cluster, web = key_pairs.ClusterKey((key_pairs.KeyPair.create(),)), key_pairs.KeyPair.create()
    (tmp_path / "access.toml").write_text(f'clients.web.keys = ["{key_pairs.encode(web.public)}"]')
    key = key_pairs.ClientKey("web", web, cluster.publics) if reply == "no permission" else cluster.as_client()
    (place,) = free_places(1)
    config = NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub)
    core = NodeCore(config_of("a"), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    server = Server(core, config, None, access=AccessControl(cluster, tmp_path / "access.toml"))

    async def run() -> None:
        running = asyncio.ensure_future(serve(server))
        async with asyncio.timeout(20.0):
            while len(replies) < 10:
                await asyncio.sleep(0.01)
        server.stop()
        await running

    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        for option, value in (connecting_options(key) | {zmq.LINGER: 0}).items():
            client.setsockopt(option, value)
        client.connect(f"tcp://{place.peer if reply == 'wrong address' else place.client}")
        client.send(request)
        asyncio.run(run())


@pytest.mark.source_only
def test_a_node_answers_and_stops_while_it_reads_its_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def restore(log: WriteAheadLog, cluster: bytes) -> Iterator[int]:
        while True:
            yield 45

    monkeypatch.setattr(WriteAheadLog, "restore", restore)
    (place,) = free_places(1)
    config = NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub, data_dir=tmp_path)
    core = NodeCore(config_of("a", data_dir=tmp_path), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    server = Server(core, config, None, log=WriteAheadLog(LogFiles(tmp_path), b""))

    async def run() -> str:
        running = asyncio.ensure_future(serve(server))
        why = ""
        while "45 %" not in why:
            why = str((await asyncio.to_thread(ask_status, place.client, 30.0))["why"])
        server.stop()
        await running
        return why

    assert asyncio.run(run()) == "a is loading its stored replicas, 45 %"


@pytest.mark.source_only
def test_a_lasting_backlog_of_requests_gets_one_turn_in_each_round_of_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The messages of other nodes are read once in a round too, and must not fall behind."""
    (place,) = free_places(1)
    core = NodeCore(config_of("a"), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    server = Server(core, NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub), None)
    reads_by_round = [0]

    def receive() -> tuple[list[tuple[bytes, bytes]], bool]:
        reads_by_round[-1] += 1
        return [], True

    monkeypatch.setattr(server._clients, "receive", receive)
    monkeypatch.setattr(server._clients, "has_more", lambda: True)

    async def run() -> None:
        running = asyncio.ensure_future(serve(server))
        await asyncio.sleep(0)
        for _ in range(20):
            server._clients.must_check = True  # as after a reply in the turn of a timer
            server._begin_turn()
            reads_by_round.append(0)
            await asyncio.sleep(0)
        server.stop()
        await running

    asyncio.run(run())
    assert reads_by_round[-10:] == [1] * 10


@pytest.mark.source_only
def test_a_lasting_backlog_from_nodes_gets_one_turn_in_each_round_of_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests and timers have one turn in a round too, and must not fall behind."""
    (place,) = free_places(1)
    core = NodeCore(config_of("a"), b"", random.Random(1), read_clocks(), uuid=bytes(16))
    server = Server(core, NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub), None)
    reads_by_round = [0]

    def receive() -> tuple[list[tuple[bytes, bytes]], bool]:
        reads_by_round[-1] += 1
        return [], True

    monkeypatch.setattr(server._nodes, "receive", receive)

    async def run() -> None:
        running = asyncio.ensure_future(serve(server))
        await asyncio.sleep(0)
        for _ in range(20):
            server._on_nodes()  # as after a signal of the socket
            reads_by_round.append(0)
            await asyncio.sleep(0)
        server.stop()
        await running

    asyncio.run(run())
    assert reads_by_round[-10:] == [1] * 10
