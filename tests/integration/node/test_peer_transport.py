"""Links between nodes over real sockets: what arrives, what is dropped, and what is said of an address."""

import asyncio
import contextlib
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
import zmq

from gimmal.node.net import peers
from gimmal.node.net.peers import PeerLinks
from gimmal.node.net.sockets import ClientSocket
from gimmal.system.endpoints import Endpoint, numeric
from gimmal.wire.codec import encode
from gimmal.wire.peer_messages import BLANK, Heartbeat
from gimmal.wire.replication_messages import Append
from tests.integration.waiting import PATIENCE_S

Context = zmq.Context[zmq.Socket[bytes]]

LISTENER = """
import sys
import zmq
from gimmal.node.net.sockets import ClientSocket

socket = ClientSocket(zmq.Context(), f"127.0.0.1:{sys.argv[1]}")
print("listening", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def context() -> Iterator[Context]:
    made: Context = zmq.Context()
    yield made
    made.term()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.01)


def has_given_up(links: PeerLinks, address: str) -> bool:
    """Return whether the last attempt to connect has ended without a connection."""
    return not links._tasks and links._peer_by_address[address].link is None


class Receiver:
    """A listening socket that keeps what it received."""

    def __init__(self, context: Context, address: str) -> None:
        self.socket = ClientSocket(context, address)
        self.frames: list[bytes | None] = []

    def received(self) -> list[bytes | None]:
        self.frames += [frame for _, frame in self.socket.receive()[0]]
        return self.frames

    def __enter__(self) -> "Receiver":
        return self

    def __exit__(self, *_error: object) -> None:
        self.socket.close()


def run_with_links(
    context: Context,
    scenario: "Callable[[PeerLinks, list[str]], Awaitable[None]]",
    unreachable: list[str] | None = None,
) -> None:
    """Run a scenario with links and the list of the addresses that they report as refused."""

    async def run() -> None:
        broken: list[dict[str, object]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: broken.append(error))
        refused: list[str] = []
        links = PeerLinks(context, (unreachable if unreachable is not None else []).append, refused.append)
        try:
            await scenario(links, refused)
        finally:
            links.close()
        assert broken == []

    asyncio.run(run())


def start_listener(address: str) -> "subprocess.Popen[str]":
    port = address.rpartition(":")[2]
    command = [sys.executable, "-c", LISTENER, port]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "listening\n"
    return process


# --- what arrives


def test_frames_arrive_in_order_from_the_first_on(context: Context) -> None:
    address = free_address()
    frames = [b"%d" % number for number in range(250)]

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        with Receiver(context, address) as receiver:
            for frame in frames:
                links.send(address, frame)
            await until(lambda: receiver.received() == frames)
        assert links.dropped == 0
        assert refused == []

    run_with_links(context, scenario)


def test_a_heartbeat_does_not_wait_behind_entries(context: Context) -> None:
    address = free_address()
    entries, heartbeat = encode(Append(*BLANK, 1, (), ())), encode(Heartbeat(*BLANK, 1))
    arrived: list[tuple[bytes, bytes | None]] = []

    def has_all(receiver: Receiver) -> bool:
        arrived.extend(receiver.socket.receive()[0])
        return len(arrived) == 4

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        with Receiver(context, address) as receiver:
            for frame in (entries, heartbeat, entries, heartbeat):
                links.send(address, frame)
            await until(lambda: has_all(receiver))
        assert len({connection for connection, _ in arrived}) == len(set(arrived)) == 2

    run_with_links(context, scenario)


def test_entries_need_no_name_server_while_the_first_link_is_connected(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, entries = free_address(), encode(Append(*BLANK, 1, (), ()))
    named = [address]

    async def resolve(_address: str) -> list[Endpoint | None]:
        return list(map(numeric, named))

    monkeypatch.setattr(peers, "resolve", resolve)

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        with Receiver(context, address) as receiver:
            links.send("name.invalid:1", b"frame")
            await until(lambda: links._peer_by_address["name.invalid:1"].is_connected)
            named.clear()
            links.send("name.invalid:1", entries)
            await until(lambda: entries in receiver.received() or links.dropped > 0)
            assert links.dropped == 0

    run_with_links(context, scenario)


def test_frames_for_a_name_wait_until_it_is_looked_up(context: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    address = free_address()
    nobody, somebody = numeric(free_address()), numeric(address)
    assert nobody is not None
    assert somebody is not None

    async def resolve(_address: str) -> list[Endpoint]:
        await asyncio.sleep(0.05)
        return [nobody, somebody]

    monkeypatch.setattr(peers, "resolve", resolve)

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        with Receiver(context, address) as receiver:
            # Of two endpoints the second is the right one, so the first attempt fails with all that waits for it.
            links.send("name.invalid:1", b"early")
            await until(lambda: links._peer_by_address["name.invalid:1"].attempts == 1)
            await asyncio.sleep(0.2)
            await until(lambda: has_given_up(links, "name.invalid:1"))
            links.send("name.invalid:1", b"first")
            links.send("name.invalid:1", b"second")
            await until(lambda: receiver.received() == [b"first", b"second"])

    run_with_links(context, scenario)


@pytest.mark.parametrize(
    "address",
    [
        *(
            "no-such-host.invalid:7701",
            f"{'a' * 64}.invalid:7701",
            "127.0.0.1",
            "127.0.0.1:",
            "127.0.0.1:x",
            "",
            ":",
            "a",
        ),
        *(
            "127.0.0.1:0",
            "127.0.0.1:-1",
            "127.0.0.1:65536",
            f"127.0.0.1:{9**99}",
            "a\0b:1",
            "tcp://a:1",
            "é:1",
            "\ud800:1",
        ),
        *("[::1:1", "inproc://a", "0.0.0.0:1", "255.255.255.255:1", "*:1", " :1", "[]:1", f"{'9' * 5_000}:1", "a:²"),
    ],
)
def test_what_makes_no_sense_as_an_address_is_dropped_and_never_the_end(context: Context, address: str) -> None:
    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        for _ in range(3):
            links.send(address, b"frame")
        await until(lambda: has_given_up(links, address))

    run_with_links(context, scenario)


# --- outages


def test_a_process_that_was_killed_is_reported_and_another_one_is_reached_without_old_news(context: Context) -> None:
    address = free_address()

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        process = start_listener(address)
        links.send(address, b"to the first")
        link = links._peer_by_address[address].link
        await until(lambda: links._peer_by_address[address].is_connected)
        process.kill()
        process.communicate()
        await until(lambda: refused == [address])
        assert link is not None
        assert link.socket.closed
        for _ in range(5):  # nobody is there, and nothing of this may arrive later
            links.send(address, b"to nobody")
            await asyncio.sleep(0.1)
        await until(lambda: has_given_up(links, address))
        with Receiver(context, address) as receiver:

            def has_arrived() -> bool:
                links.send(address, b"to the second")
                return bool(receiver.received())

            await until(has_arrived)
            assert set(receiver.received()) == {b"to the second"}

    run_with_links(context, scenario)


def test_a_container_that_was_killed_is_reported_though_its_name_has_gone_with_it(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = free_address()
    endpoint = numeric(address)
    assert endpoint is not None

    async def find(_address: str) -> list[Endpoint]:
        return [endpoint]

    async def find_nobody(_address: str) -> list[Endpoint]:
        return []

    monkeypatch.setattr(peers, "resolve", find)

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        process = start_listener(address)
        links.send("name.invalid:1", b"frame")
        await until(lambda: links._peer_by_address["name.invalid:1"].is_connected)
        monkeypatch.setattr(peers, "resolve", find_nobody)
        process.kill()
        process.communicate()
        await until(lambda: refused == ["name.invalid:1"])

    run_with_links(context, scenario)


def test_who_does_not_answer_where_a_connection_stood_is_reported_but_not_as_refused(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after the end of a container, whose network ends as well."""
    address = free_address()
    unreachable: list[str] = []

    async def find_nobody(_address: str, _broken: object) -> peers.ProbeResult:
        return peers.ProbeResult.NONE

    monkeypatch.setattr(peers, "probe_address", find_nobody)

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        def is_connected() -> bool:
            links.send(address, b"frame")
            return links._peer_by_address[address].is_connected

        links.send(address, b"nobody listens yet")
        await until(lambda: links._peer_by_address[address].link is None)
        await until(lambda: not links._tasks)
        assert unreachable == [], "there was no connection"
        process = start_listener(address)
        await until(is_connected)
        process.kill()
        process.communicate()
        await until(lambda: unreachable == [address])
        assert refused == []

    run_with_links(context, scenario, unreachable)


def test_a_connection_that_breaks_though_its_process_lives_is_no_news(context: Context) -> None:
    unreachable: list[str] = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)  # positional only
        address = f"127.0.0.1:{server.getsockname()[1]}"

        async def scenario(links: PeerLinks, refused: list[str]) -> None:
            loop = asyncio.get_running_loop()
            links.send(address, b"frame")
            one, _ = await loop.sock_accept(server)
            with one:
                links._peer_by_address[address].is_connected = True  # as after a handshake
            another, _ = await loop.sock_accept(server)
            another.close()
            await until(lambda: not links._tasks)
            assert refused == unreachable == []

        run_with_links(context, scenario, unreachable)


def test_links_that_this_side_closes_are_no_news(context: Context) -> None:
    address = free_address()
    unreachable: list[str] = []

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        with Receiver(context, address):
            links.send(address, b"frame")
            await until(lambda: links._peer_by_address[address].is_connected)
            for _ in range(2):  # the first time it has been used since the last
                links._sweep()
            assert links._peer_by_address == {}
            await asyncio.sleep(0.1)

    run_with_links(context, scenario, unreachable)
    assert unreachable == []


def test_refusals_are_reported_again_but_not_all_the_time(context: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    address = free_address()

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        def has_tried(attempts: int) -> bool:
            links.send(address, b"frame")
            return links._peer_by_address[address].attempts >= attempts

        await until(lambda: has_tried(1) and len(refused) == 2)
        monkeypatch.setattr(peers, "_REFUSAL_EVERY_S", 1_000.0)
        await until(lambda: has_tried(1) and len(refused) == 3)
        attempts = links._peer_by_address[address].attempts
        await until(lambda: has_tried(attempts + 5))
        assert refused == [address] * 3

    run_with_links(context, scenario)


def test_a_process_that_hangs_is_not_reported(context: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    """It accepts connections, as a stopped process does, and says nothing."""
    monkeypatch.setattr(peers, "_HANDSHAKE_TIMEOUT_MS", 100)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"

        async def scenario(links: PeerLinks, refused: list[str]) -> None:
            links.send(address, b"frame")
            await until(lambda: links._peer_by_address[address].link is None)
            await until(lambda: not links._tasks)
            assert refused == []

        run_with_links(context, scenario)


def timeouts_ms_of_all_connections() -> set[int]:
    found = set()
    for name in os.listdir("/proc/self/fd"):
        path = Path("/proc/self/fd", name)
        if not (path.exists() and path.is_socket()):
            continue
        with socket.socket(fileno=os.dup(int(name))) as one:
            if one.type == socket.SOCK_STREAM and one.family in (socket.AF_INET, socket.AF_INET6):
                found.add(one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
    return found


def test_who_speaks_something_else_ends_the_link_and_is_tried_again(context: Context) -> None:
    """libzmq gives up for good after a broken protocol, and says no more than that it has disconnected."""
    pull = context.socket(zmq.PULL)
    port = pull.bind_to_random_port("tcp://127.0.0.1")
    address = f"127.0.0.1:{port}"

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        def has_tried_twice() -> bool:
            links.send(address, b"frame")
            return links._peer_by_address[address].attempts > 1

        with pull:
            await until(has_tried_twice)
            await until(lambda: not links._tasks)
            assert refused == []

    run_with_links(context, scenario)


def test_a_connection_that_is_not_acknowledged_ends_by_a_timer_of_the_kernel(context: Context) -> None:
    address = free_address()

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        with Receiver(context, address) as receiver:
            links.send(address, b"frame")
            await until(lambda: receiver.received() == [b"frame"])
            assert peers._UNACKNOWLEDGED_MS in timeouts_ms_of_all_connections()

    run_with_links(context, scenario)


def test_a_full_link_drops_what_it_cannot_take(context: Context) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"

        async def scenario(links: PeerLinks, _refused: list[str]) -> None:
            for _ in range(peers.WAITING_FRAMES_MAX + 7):
                links.send(address, b"frame")
            assert links.dropped == 7

        run_with_links(context, scenario)


def test_what_waits_for_a_connection_is_bounded_in_bytes_too(context: Context) -> None:
    mebibyte = bytes(1024 * 1024)
    room = peers.WAITING_BYTES_MAX // len(mebibyte)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"

        async def scenario(links: PeerLinks, _refused: list[str]) -> None:
            for _ in range(room + 3):
                links.send(address, mebibyte)
            assert links.dropped == 3

        run_with_links(context, scenario)


def test_what_a_connection_takes_is_not_counted_as_waiting(context: Context) -> None:
    address = free_address()
    mebibyte = bytes(1024 * 1024)

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        with Receiver(context, address) as receiver:
            for _ in range(peers.WAITING_BYTES_MAX // len(mebibyte) + 3):
                receiver.frames.clear()
                links.send(address, mebibyte)
                await until(lambda: receiver.received() == [mebibyte])
            assert links.dropped == 0
            assert links._peer_by_address[address].waiting_bytes == 0

    run_with_links(context, scenario)


# --- who answers, and how many there are


def test_who_answers_is_no_node_and_is_named_once(context: Context, caplog: pytest.LogCaptureFixture) -> None:
    address = free_address()
    listening = ClientSocket(context, address)

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        def answer() -> bool:
            links.send(address, b"frame")
            for peer, _ in listening.receive()[0]:
                listening.send(peer, b"what do you want?")
            return links._peer_by_address[address].attempts > 2

        with caplog.at_level(logging.WARNING), contextlib.closing(listening):
            await until(answer)
        assert [f"{address} is not a peer address" in line for line in caplog.messages] == [True]
        assert refused == []

    run_with_links(context, scenario)


def test_there_are_never_more_links_than_the_limit_and_unused_ones_go_first(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "PEERS_MAX", 3)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        addresses = [f"127.0.0.{number}:{port}" for number in range(1, 6)]

        async def scenario(links: PeerLinks, _refused: list[str]) -> None:
            for address in addresses[:3]:
                links.send(address, b"frame")
            links._sweep()
            links.send(addresses[0], b"frame")
            links.send(addresses[3], b"frame")
            assert list(links._peer_by_address) == [addresses[0], addresses[2], addresses[3]]
            links._sweep()
            assert list(links._peer_by_address) == [addresses[0], addresses[3]]
            links._sweep()
            assert links._peer_by_address == {}

        run_with_links(context, scenario)


def test_no_room_for_another_socket_is_an_outage_and_not_the_end(context: Context) -> None:
    address = free_address()
    small: Context = zmq.Context()
    small.set(zmq.MAX_SOCKETS, 1)

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        links.send(address, b"frame")
        assert links.dropped == 1
        assert refused == []

    run_with_links(small, scenario)
    small.term()


def test_a_link_follows_its_name_but_only_to_a_process(context: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    before, after = free_address(), free_address()
    named, lookups = [before], []

    async def resolve(address: str) -> list[Endpoint | None]:
        lookups.append(address)
        return list(map(numeric, named))

    monkeypatch.setattr(peers, "resolve", resolve)
    monkeypatch.setattr(peers, "lookup_pause_s", lambda _: 0.01)

    async def scenario(links: PeerLinks, refused: list[str]) -> None:
        def reaches(receiver: Receiver) -> bool:
            links.send("name.invalid:1", b"frame")
            return bool(receiver.received())

        with Receiver(context, before) as wrong, Receiver(context, after) as right:
            await until(lambda: reaches(wrong))
            link = links._peer_by_address["name.invalid:1"].link
            for addresses in ([], [free_address()], [after, before]):
                named[:] = addresses
                lookups.clear()
                await until(lambda: len(lookups) > 1)
                assert links._peer_by_address["name.invalid:1"].link is link
            named[:] = [after]
            await until(lambda: reaches(right))
            assert refused == []

    run_with_links(context, scenario)


def test_both_links_follow_their_name_together(context: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    before, after, entries = free_address(), free_address(), encode(Append(*BLANK, 1, (), ()))
    named, pause_s = [before], [1_000.0]

    async def resolve(_address: str) -> list[Endpoint | None]:
        return list(map(numeric, named))

    monkeypatch.setattr(peers, "resolve", resolve)
    monkeypatch.setattr(peers, "lookup_pause_s", lambda _: pause_s.pop() if pause_s else 0.01)

    async def scenario(links: PeerLinks, _refused: list[str]) -> None:
        def reaches(receiver: Receiver, frame: bytes) -> bool:
            links.send("name.invalid:1", frame)
            return frame in receiver.received()

        with Receiver(context, before) as wrong, Receiver(context, after) as right:
            await until(lambda: reaches(wrong, b"frame") and not pause_s)  # the first link makes no further lookup
            await until(lambda: reaches(wrong, entries))
            named[:] = [after]
            await until(lambda: reaches(right, entries))
            await until(lambda: reaches(right, b"frame"))

    run_with_links(context, scenario)
