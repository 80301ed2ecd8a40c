"""Reads what ZeroMQ reports about the handshakes of a client's socket.

A monitor takes two descriptors. Its events pile up while nobody reads them, and a client for threads reads nothing
between its calls. So its lasting monitors may watch only `REFUSALS`, of which a socket has one at most.
"""

import os
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, TypeAlias

import zmq

from gimmal.client.net.handshakes import Event
from gimmal.system.waiting import poll_of

Socket: TypeAlias = "zmq.Socket[bytes]"

_EVENT_BY_NUMBER: Final[dict[int, Event]] = {
    zmq.EVENT_CONNECTED: Event.BEGAN,
    zmq.EVENT_HANDSHAKE_SUCCEEDED: Event.SUCCEEDED,
    zmq.EVENT_DISCONNECTED: Event.FAILED,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: Event.REFUSED,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: Event.REFUSED,
}
NOTHING: Final = 0
REFUSALS: Final = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
HANDSHAKES: Final = REFUSALS | int(zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED)
OUTCOMES: Final = REFUSALS | int(
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CONNECT_RETRIED
)
"""The events with which an attempt to connect ends."""

_CHECK_EVERY_S: Final = 0.1
_numbers: Final = count()


class Monitor:
    """Some `events` of a socket, from now on. Close it before the socket. Raises ZMQError without descriptors.

    If the reader of a monitor is closed first, the next event blocks the thread of ZeroMQ, and so all clients of the
    process. A finalizer therefore holds both sockets until it has ended the reports, also if the client is dropped.
    """

    def __init__(self, socket: Socket, events: int) -> None:
        self._reader: Socket = socket.context.socket(zmq.PAIR, socket_class=type(socket))
        self._stop = partial(_stop_reports, socket, self._reader, os.getpid())
        self._finalizer = weakref.finalize(self, self._stop)
        endpoint = f"inproc://handshakes-{next(_numbers)}"
        try:
            self._reader.setsockopt(zmq.LINGER, 0)
            self._reader.setsockopt(zmq.RCVHWM, 0)  # a full queue would block that thread too
            socket.monitor(endpoint, events)
            self._reader.connect(endpoint)
        except BaseException:
            self.close()
            raise

    def take_events(self) -> list[Event]:
        """Return the events of `HANDSHAKES` since the last call."""
        events = []
        while _is_readable(self._reader):
            if (event := _EVENT_BY_NUMBER.get(self._receive())) is not None:
                events.append(event)
        return events

    def wait(self, timeout: float, is_stopped: Callable[[], bool] = bool) -> int:
        """Return the ZeroMQ number of the next event; 0 if there is none in time."""
        return self._receive() if wait_for_frame(self._reader, timeout, is_stopped) else 0

    def _receive(self) -> int:
        event, *_ = self._reader.recv_multipart(zmq.NOBLOCK)
        return int.from_bytes(event[:2], sys.byteorder)

    def close(self) -> None:
        """End the reports, and free the descriptors."""
        if self._finalizer.alive:
            self._stop()  # not through the finalizer, which does nothing in the last exit handlers of a program
            self._finalizer.detach()
        self._reader.close()


def _stop_reports(socket: Socket, reader: Socket, pid: int) -> None:
    if os.getpid() == pid and not socket.closed:  # after a fork, the socket belongs to the parent
        with suppress(zmq.ZMQError):  # the context has ended
            socket.monitor(None, 0)


def wait_for_frame(socket: Socket, timeout: float, is_stopped: Callable[[], bool]) -> bool:
    """Return whether a socket has a frame in time. Unlike `Socket.poll`, this lets other greenlets run."""
    give_up_at, pid = time.monotonic() + timeout, os.getpid()
    poll = poll_of(int(socket.getsockopt(zmq.FD)))
    while os.getpid() == pid and not is_stopped():  # unlike a thread, a greenlet continues after a fork
        if _is_readable(socket):
            return True
        if (left_s := give_up_at - time.monotonic()) <= 0:
            break
        poll.poll(min(left_s, _CHECK_EVERY_S) * 1000)
    return False


def _is_readable(socket: Socket) -> bool:
    return bool(int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)
