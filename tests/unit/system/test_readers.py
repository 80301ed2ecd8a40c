"""`ThreadReaders` behaves as the `add_reader` of an event loop, and leaves no thread behind."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from functools import partial

import pytest

from gimmal.system import readers
from gimmal.system.readers import ThreadReaders, readers_of

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    """Two connected sockets that are both readable. After the test, the threads of the readers must exit."""
    monkeypatch.setattr(readers, "_CHECK_EVERY_S", 0.01)
    first, second = socket.socketpair()
    with first, second:
        first.send(b"1")
        second.send(b"2")
        yield first, second
        join_threads()


def join_threads() -> None:
    for thread in threading.enumerate():
        if thread.name == "gimmal-readers":
            thread.join()


def test_a_loop_that_can_watch_sockets_does_it_itself() -> None:
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert readers_of(runner.get_loop()) is runner.get_loop()


def test_callbacks_run_in_the_loop_and_the_thread_exists_only_for_them(pair: Pair) -> None:
    async def main() -> None:
        watcher, calls = ThreadReaders(asyncio.get_running_loop()), asyncio.Queue[tuple[bytes, int]]()

        def read(one: socket.socket) -> None:
            calls.put_nowait((one.recv(9), threading.get_ident()))

        for _ in range(2):
            for one in pair:
                watcher.add_reader(one.fileno(), partial(read, one))
            assert {await calls.get(), await calls.get()} == {(data, threading.get_ident()) for data in (b"1", b"2")}
            for one in pair:
                watcher.remove_reader(one.fileno())
            await asyncio.to_thread(join_threads)
            pair[0].send(b"1")
            pair[1].send(b"2")

    asyncio.run(main())


def test_a_new_callback_does_not_get_the_event_of_an_earlier_one(pair: Pair) -> None:
    async def main() -> None:
        watcher, calls = ThreadReaders(asyncio.get_running_loop()), asyncio.Queue[str]()

        def read_both() -> None:
            for one in pair:
                one.recv(9)
                watcher.add_reader(one.fileno(), lambda: calls.put_nowait("in vain"))
            calls.put_nowait("read")

        for one in pair:
            watcher.add_reader(one.fileno(), lambda: None)
        for one in pair:  # from now on, both are due in each turn
            watcher.add_reader(one.fileno(), read_both)
        assert await calls.get() == "read"
        assert calls.empty()

    asyncio.run(main())  # closes the loop while it still has readers


def test_a_callback_that_raises_does_not_end_the_watch(pair: Pair) -> None:
    async def main() -> None:
        loop, errors = asyncio.get_running_loop(), asyncio.Queue[object]()
        loop.set_exception_handler(lambda _, context: errors.put_nowait(context["exception"]))
        ThreadReaders(loop).add_reader(pair[0].fileno(), lambda: 1 / 0)
        for _ in range(2):
            assert isinstance(await errors.get(), ZeroDivisionError)

    asyncio.run(main())
