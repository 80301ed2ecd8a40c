"""When the read port ends connections by itself. The tests call its sweep instead of waiting for it."""

import asyncio
import select
import socket
from collections.abc import Callable
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from gimmal.node.config import NodeConfig
from gimmal.node.loop import NodeLoop
from gimmal.node.net import read_port
from gimmal.node.net.read_port import IDLE_FOR_S, NEW_CPU_S, TURN_S, ReadPort
from gimmal.system.ports import free_ports
from gimmal.wire.direct_reads import CONNECTIONS_MAX, LENGTH_BYTES, NOT_NOW, framed
from gimmal.wire.limits import HANDSHAKE_TIMEOUT_S
from gimmal.wire.messages import TICKET_NAME_BYTES, TICKET_SECRET_BYTES

TICKET_BYTES = TICKET_NAME_BYTES + TICKET_SECRET_BYTES


class Scene:
    """A port with one ticket, whose connections and sweeps are driven by hand."""

    def __init__(self, stack: ExitStack) -> None:
        (self._number,) = free_ports(1)
        self._stack = stack
        self.room = 10
        config = NodeConfig(read_port=self._number)
        self.port = ReadPort(config, "127.0.0.1", lambda *_: NOT_NOW, lambda: self.room, lambda: False, has_keys=False)
        self.port.start()
        stack.enter_context(closing(self.port))
        self._ticket = self.port.ticket_for(b"peer", "", (b"", 0, 0, 0))

    def connect(self) -> socket.socket:
        connection = self._stack.enter_context(socket.create_connection(("127.0.0.1", self._number)))
        assert self.port._listener is not None
        while not self.port._new:
            self.port._accept(self.port._listener)
        return connection

    def admit(self) -> socket.socket:
        connection = self.connect()
        connection.sendall(framed(self._ticket.name + self._ticket.secret))
        while self.port._new:
            self.read()
        return connection

    def read(self) -> None:
        """Let the port know that its one new connection has data."""
        (connection,) = self.port._new
        assert select.select([connection.socket], [], [], 60.0)[0]
        self.port._on_readable(connection)

    def sweep(self, times: int) -> None:
        assert self.port._listener is not None
        for _ in range(times):
            self.port._sweep(self.port._listener)


def _silent_connections_end(scene: Scene) -> None:
    scene.admit()
    scene.connect()
    scene.sweep(HANDSHAKE_TIMEOUT_S + 1)
    assert (len(scene.port._new), scene.port.connection_count) == (0, 1)
    scene.sweep(IDLE_FOR_S - HANDSHAKE_TIMEOUT_S)
    assert scene.port.connection_count == 0


def _the_client_port_comes_first(scene: Scene) -> None:
    scene.room = 2
    for _ in range(3):
        scene.admit()
    assert scene.port.connection_count == 2
    scene.room = 1
    scene.sweep(1)
    assert scene.port.connection_count == 1


def _strangers_share_a_little_time(scene: Scene) -> None:
    scene.connect().sendall(b"\xff" * 4)
    scene.port._new_cpu_s = NEW_CPU_S
    scene.read()
    assert scene.port._new, "its frame is not read yet"
    scene.sweep(1)
    scene.read()
    assert not scene.port._new


def _accepting_takes_from_that_time(scene: Scene) -> None:
    listener = scene.port._listener
    assert listener is not None
    scene.connect()
    assert scene.port._new_cpu_s > 0
    scene.port._new_cpu_s = NEW_CPU_S
    with socket.create_connection(listener.getsockname()):
        assert select.select([listener], [], [], 60.0)[0]
        scene.port._accept(listener)
        assert len(scene.port._new) == 1
        assert not asyncio.get_running_loop().remove_reader(listener), "the loop would spin"
        scene.sweep(1)
        assert asyncio.get_running_loop().remove_reader(listener)
        scene.port._accept(listener)
        assert len(scene.port._new) == 2


def _the_first_frame_is_no_larger_than_a_ticket(scene: Scene) -> None:
    scene.connect().sendall(framed(bytes(TICKET_BYTES + 1))[:LENGTH_BYTES])
    scene.read()
    assert not scene.port._new


def _a_ticket_may_not_trickle_in(scene: Scene) -> None:
    connection = scene.connect()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in framed(bytes(TICKET_BYTES))[:-1]:
        if scene.port._new:
            connection.sendall(bytes([byte]))
            scene.read()
    assert not scene.port._new


@pytest.mark.parametrize(
    "rule",
    [
        _silent_connections_end,
        _the_client_port_comes_first,
        _strangers_share_a_little_time,
        _accepting_takes_from_that_time,
        _the_first_frame_is_no_larger_than_a_ticket,
        _a_ticket_may_not_trickle_in,
    ],
)
def test_connections_are_bounded(rule: Callable[[Scene], None]) -> None:
    async def run() -> None:
        with ExitStack() as stack:
            rule(Scene(stack))

    asyncio.run(run())


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, NodeLoop])
def test_a_turn_reads_only_some_of_many_slow_connections(
    monkeypatch: pytest.MonkeyPatch, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """Each read takes as long as a whole turn may. The first connection asks again at once, and must not come first."""
    answered: list[bytes] = []
    clock = SimpleNamespace(monotonic=lambda: len(answered) * TURN_S * 1.1, thread_time=lambda: 0.0)
    monkeypatch.setattr(read_port, "time", clock)

    async def run(stack: ExitStack) -> None:
        scene = Scene(stack)
        connections = [scene.admit() for _ in range(CONNECTIONS_MAX)]

        def answer(key: str, body: bytes) -> bytes:
            answered.append(body)
            if len(answered) == 1:
                connections[body[0]].sendall(framed(b"again"))
            return NOT_NOW

        scene.port._answer = answer
        for number, connection in enumerate(connections):
            connection.sendall(framed(bytes([number])))
        for accepted in scene.port._admitted:
            assert select.select([accepted.socket], [], [], 60.0)[0]
        while (count := len(answered)) <= len(connections):
            await asyncio.sleep(0)
            assert len(answered) <= count + 1
        assert answered[-1] == b"again"

    with asyncio.Runner(loop_factory=new_loop) as runner, ExitStack() as stack:
        runner.run(asyncio.wait_for(run(stack), 60.0))


def test_a_postponed_connection_may_end() -> None:
    async def run() -> None:
        with ExitStack() as stack:
            scene = Scene(stack)
            scene.admit()
            scene.port._turn_s = TURN_S
            scene.port._on_readable(*scene.port._admitted)
            scene.port.withdraw(b"peer")
            scene.port._begin_turn()

    asyncio.run(run())


def test_a_default_beyond_the_last_port_opens_no_other() -> None:
    config = NodeConfig(client="127.0.0.1:65532")
    port = ReadPort(config, "127.0.0.1", lambda *_: NOT_NOW, lambda: 1, lambda: False, has_keys=False)
    assert "there is no port 65536" in port.problem
