"""Reads the handshake events that ZeroMQ's socket monitor reports for a client's socket.

A monitor uses two file descriptors. Its events take memory until the client reads them. The blocking client reads
events only during calls, so events would pile up while that client is idle. A monitor that stays open between calls
must therefore report only *refused* handshakes (`REFUSALS`), in which the credentials or the security mechanism were
not accepted. These events cannot pile up, because ZeroMQ never reconnects a socket after such a refusal.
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
"""The ZeroMQ events that end a connection attempt, successfully or not."""

_CHECK_STOP_EVERY_S: Final = 0.1
_monitor_numbers: Final = count()


class Monitor:
    """Receives the given `events` of a socket. Close the monitor before the socket.

    Creating it raises ZMQError if the process has no free file descriptors.

    The events arrive on a second socket, which must stay open until the monitoring has stopped. If that socket were
    closed earlier, the next event would block ZeroMQ's I/O thread. All clients of the process would then hang, because
    they share this thread. If the client is garbage-collected, a finalizer keeps both sockets alive until it has
    stopped the monitoring.
    """

    def __init__(self, socket: Socket, events: int) -> None:
        self._event_socket: Socket = socket.context.socket(zmq.PAIR, socket_class=type(socket))
        self._stop_monitoring = partial(_stop_socket_monitor, socket, self._event_socket, os.getpid())
        self._finalizer = weakref.finalize(self, self._stop_monitoring)
        endpoint = f"inproc://handshakes-{next(_monitor_numbers)}"
        try:
            self._event_socket.setsockopt(zmq.LINGER, 0)
            self._event_socket.setsockopt(zmq.RCVHWM, 0)  # no limit, because a full queue would block the I/O thread
            socket.monitor(endpoint, events)
            self._event_socket.connect(endpoint)
        except BaseException:
            self.close()
            raise

    def take_events(self) -> list[Event]:
        """Return the handshake events that have arrived since the last call."""
        events = []
        while _is_readable(self._event_socket):
            if (event := _EVENT_BY_NUMBER.get(self._receive_event())) is not None:
                events.append(event)
        return events

    def wait(self, timeout: float, is_stopped: Callable[[], bool] = bool) -> int:
        """Wait for the next event, and return its ZeroMQ event number.

        Return 0 if no event arrives within the timeout, or as soon as the optional function `is_stopped` returns True.
        """
        return self._receive_event() if wait_for_frame(self._event_socket, timeout, is_stopped) else 0

    def _receive_event(self) -> int:
        event, *_ = self._event_socket.recv_multipart(zmq.NOBLOCK)
        return int.from_bytes(event[:2], sys.byteorder)

    def close(self) -> None:
        """Stop monitoring the socket, and free the monitor's file descriptors."""
        if self._finalizer.alive:
            # Not through the finalizer, which does nothing during the last exit handlers of a process.
            self._stop_monitoring()
            self._finalizer.detach()
        self._event_socket.close()


def _stop_socket_monitor(socket: Socket, reader: Socket, pid: int) -> None:
    if os.getpid() == pid and not socket.closed:  # after a fork, the socket belongs to the parent
        with suppress(zmq.ZMQError):  # the context has ended
            socket.monitor(None, 0)


def wait_for_frame(socket: Socket, timeout: float, is_stopped: Callable[[], bool]) -> bool:
    """Wait until a socket is readable. Return False after the timeout, or once `is_stopped` returns True.

    Unlike `Socket.poll`, this lets other greenlets run under gevent.
    """
    give_up_at, pid = time.monotonic() + timeout, os.getpid()
    poll = poll_of(int(socket.getsockopt(zmq.FD)))
    while os.getpid() == pid and not is_stopped():  # unlike a thread, a greenlet continues after a fork
        if _is_readable(socket):
            return True
        if (left_s := give_up_at - time.monotonic()) <= 0:
            break
        poll.poll(min(left_s, _CHECK_STOP_EVERY_S) * 1000)
    return False


def _is_readable(socket: Socket) -> bool:
    return bool(int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)
