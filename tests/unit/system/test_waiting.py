"""The substitutes for Windows behave as `select.poll` and a pipe do."""

import math
import select
import socket
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from gimmal.system import waiting
from gimmal.system.waiting import READABLE, Poll, begin_connecting, check_connection, new_wakeup, poll_of


@pytest.fixture(params=["posix", "windows"])
def system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "windows":
        monkeypatch.setattr(waiting, "IS_POSIX", False)
        monkeypatch.setattr(waiting, "WAIT_MAX_S", 0.001)
        monkeypatch.delattr(select, "poll")


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    first, second = socket.socketpair()
    with first, second:
        yield first, second


def ready_in(poll: Poll, timeout_ms: float | None) -> list[int]:
    return [descriptor for descriptor, _ in poll.poll(timeout_ms)]


@pytest.mark.usefixtures("system")
def test_a_poll_reports_the_readable_sockets_that_it_watches(pair: tuple[socket.socket, socket.socket]) -> None:
    first, second = pair
    poll = poll_of(first.fileno(), second.fileno())
    assert ready_in(poll, 0) == ready_in(poll, 3) == []
    first.send(b"!")
    assert ready_in(poll, None) == ready_in(poll, 0) == [second.fileno()]
    poll.unregister(second.fileno())
    assert ready_in(poll, 0) == []
    poll.register(second.fileno(), READABLE)
    assert ready_in(poll, 0) == [second.fileno()]


@pytest.mark.usefixtures("system")
def test_a_poll_reports_a_socket_that_another_thread_has_closed(pair: tuple[socket.socket, socket.socket]) -> None:
    with pair[0].dup() as duplicate:
        descriptor = duplicate.fileno()
        poll = poll_of(pair[1].fileno(), descriptor)
    assert ready_in(poll, None) == [descriptor]


def test_a_poll_passes_on_the_error_of_a_signal_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object) -> None:
        raise TimeoutError

    monkeypatch.setattr(select, "select", interrupted)
    poll = waiting.SelectPoll()
    poll.register(0, READABLE)
    with pytest.raises(TimeoutError):
        poll.poll(0)


@pytest.mark.usefixtures("system")
def test_a_wakeup_is_readable_until_it_is_cleared() -> None:
    with closing(new_wakeup()) as wakeup:
        poll = poll_of(wakeup.descriptor)
        wakeup.set()
        wakeup.set()
        assert ready_in(poll, None) == [wakeup.descriptor]
        wakeup.clear()
        assert ready_in(poll, 0) == []


@pytest.mark.usefixtures("system")
def test_a_refused_connection_raises_its_error() -> None:
    def connect(address: tuple[object, ...]) -> None:
        with socket.socket() as connection:
            begin_connecting(connection, address)
            assert ready_in(poll_of(connection.fileno()), None)
            check_connection(connection)

    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
    with pytest.raises(ConnectionRefusedError):
        connect(address)


def recording(timeouts: list[float | None], count: int) -> Callable[[float | None], bool]:
    """Return a wait whose event happens in its call of this number."""

    def wait(timeout_s: float | None) -> bool:
        timeouts.append(timeout_s)
        return len(timeouts) == count

    return wait


@pytest.mark.parametrize("timeout_s", [None, 3_600.0])
def test_only_on_windows_a_long_wait_is_divided(timeout_s: float | None, monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts: list[float | None] = []
    monkeypatch.setattr(waiting, "WAIT_MAX_S", math.inf)
    assert not waiting.wait_interruptibly(recording(timeouts, 3), timeout_s)
    assert timeouts == [timeout_s]

    timeouts.clear()
    monkeypatch.setattr(waiting, "WAIT_MAX_S", 0.2)
    assert waiting.wait_interruptibly(recording(timeouts, 3), timeout_s)
    assert timeouts == [0.2] * 3
