"""Each direct read of an event loop ends, and only a port that is silent gets the blame."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from socket import socket, socketpair
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from gimmal.client import parameters
from gimmal.client.aio.direct_waits import DirectWaits
from gimmal.client.net.direct_reads import Connection

_WAIT_S = 1_000.0
_PATIENCE_S = 30


class _Connection:
    """Any byte that `node` sends is a whole reply."""

    def __init__(self, own: socket, node: socket) -> None:
        own.settimeout(0.0)
        self._own, self.node, self.descriptor = own, node, own.fileno()
        self.outcomes: list[str] = []

    def receive(self, _call: object) -> bool:
        try:
            self._own.recv(1)
        except BlockingIOError:
            return False
        self.outcomes.append("reply")
        return True

    def give_up(self) -> None:
        self.outcomes.append("silence")

    def read(self, waits: DirectWaits) -> "asyncio.Task[None]":
        return asyncio.create_task(waits.wait([(cast(Connection, self), Mock())]))


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], _Connection]]:
    monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", _WAIT_S)
    with ExitStack() as stack:
        yield lambda: _Connection(*map(stack.enter_context, socketpair()))


class _Loop(asyncio.SelectorEventLoop):
    """To raise `blocked_s` is the same as to block the loop for so long."""

    blocked_s = 0.0

    def time(self) -> float:
        return super().time() + self.blocked_s


class _LoopWithPlainHandles(_Loop):
    """As in uvloop, a timer need not have `when`, and may fire a little early."""

    def call_at(self, when: float, *arguments: Any, **options: Any) -> Any:  # type: ignore[override]
        timer = super().call_at(when - 0.0005, *arguments, **options)
        return SimpleNamespace(cancel=timer.cancel, _source_traceback=None)


@pytest.mark.parametrize("loop_type", [_Loop, _LoopWithPlainHandles])
def test_silent_reads_that_overlap_all_end(connect: Callable[[], _Connection], loop_type: type[_Loop]) -> None:
    loop, connections = loop_type(), [connect() for _ in range(3)]

    async def read() -> None:
        with closing(DirectWaits(loop)) as waits:
            reads = []
            for connection in connections:
                reads.append(connection.read(waits))
                await asyncio.sleep(0)
                loop.blocked_s += _WAIT_S / 3
            for number, reading in enumerate(reads):
                await asyncio.wait_for(reading, _PATIENCE_S)
                assert not any(later.done() for later in reads[number + 1 :])
                loop.blocked_s += _WAIT_S / 3

    with closing(loop):
        loop.run_until_complete(read())
    assert [connection.outcomes for connection in connections] == [["silence"]] * 3


def test_a_reply_counts_that_came_while_the_loop_was_blocked(connect: Callable[[], _Connection]) -> None:
    loop, connection = _Loop(), connect()

    def block() -> None:
        connection.node.send(b"x")
        loop.blocked_s += _WAIT_S

    async def read() -> None:
        with closing(DirectWaits(loop)) as waits:
            reading = connection.read(waits)
            await asyncio.sleep(0)
            loop.blocked_s += _WAIT_S  # so the timer is due in the turn of `block`, and follows it
            loop.call_soon(block)
            await reading

    with closing(loop):
        loop.run_until_complete(read())
    assert connection.outcomes == ["reply"]


def test_close_ends_a_read_without_blaming_its_port(connect: Callable[[], _Connection]) -> None:
    connection = connect()

    async def read() -> None:
        waits = DirectWaits(asyncio.get_running_loop())
        reading = connection.read(waits)
        await asyncio.sleep(0)
        waits.close()
        await asyncio.wait_for(reading, _PATIENCE_S)

    asyncio.run(read())
    assert connection.outcomes == []
