"""Pauses the connections of subscribers that send subscriptions faster than the node processes them.

libzmq processes all subscriptions that have arrived in one call, which takes seconds for some megabytes. To end the
connection would not help: `docs/decisions/0017-pause-connections-by-socket-filters.md`. So a thread attaches a socket
filter that drops its data, and TCP sends the data again later. Data to the subscriber is not affected.
"""

import ctypes
import select
import struct
import threading
from contextlib import suppress
from typing import Final

from gimmal.node.net.accepted import AcceptedConnection
from gimmal.node.net.sockets import SubscriberSocket

WAITING_BYTES_MAX: Final = 128 * 1024
"""Subscriptions of one connection that wait in the node: up to 50 ms of work."""

_CHECK_S: Final = 0.05
_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_DROP_DATA: Final = (  # a program for the classic Berkeley packet filter: code, jump if true, jump if false, operand
    (0x30, 0, 0, 12),  # A = the byte with the length of the TCP header
    (0x74, 0, 0, 2),
    (0x54, 0, 0, 0x3C),
    (0x07, 0, 0, 0),  # X = that length in bytes
    (0x80, 0, 0, 0),  # A = the length of the segment
    (0x2D, 0, 1, 0),  # if A > X
    (0x06, 0, 0, 0),  # drop it
    (0x06, 0, 0, 0xFFFFFFFF),  # else accept it: it has no data
)
_PROGRAM: Final = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *step) for step in _DROP_DATA))
_FILTER: Final = struct.pack("HL", len(_DROP_DATA), ctypes.addressof(_PROGRAM))


class _Subscriber:
    """`waiting_bytes` of the `received_bytes` have arrived since the socket was empty for the `times_empty`-th time."""

    def __init__(self, accepted: AcceptedConnection) -> None:
        self.accepted = accepted
        self.received_bytes = self.waiting_bytes = self.times_empty = 0


class SubscriberPacing:
    """Watches the connections of a socket in a thread of its own. `pauses` counts how often one was paused."""

    def __init__(self, socket: SubscriberSocket) -> None:
        self.pauses = 0
        self._socket = socket
        self._subscribers: dict[int, _Subscriber] = {}  # by descriptor; a later connection replaces an ended one
        self._paused: set[_Subscriber] = set()
        self._arrivals = select.epoll()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="gimmal-subscriber-pacing", daemon=True)
        self._thread.start()

    def add(self, accepted: AcceptedConnection) -> None:
        """Watch a connection."""
        self._subscribers[accepted.descriptor] = _Subscriber(accepted)
        with suppress(OSError):
            self._arrivals.register(accepted.descriptor, select.EPOLLIN | select.EPOLLET)  # until libzmq closes it

    def close(self) -> None:
        """Stop the thread."""
        self._is_closed = True
        self._thread.join()
        self._arrivals.close()

    def _run(self) -> None:
        while not self._is_closed:
            arrivals = [descriptor for descriptor, _ in self._arrivals.poll(_CHECK_S)]
            # epoll is silent about data that libzmq has read before this thread runs.
            for descriptor in arrivals or (list(self._subscribers) if self._socket.is_behind else ()):
                self._check(self._subscribers[descriptor])
            for subscriber in [one for one in self._paused if one.times_empty != self._socket.times_empty]:
                self._paused.remove(subscriber)
                subscriber.accepted.set_option(_SO_DETACH_FILTER, bytes(4))

    def _check(self, subscriber: _Subscriber) -> None:
        times_empty, traffic = self._socket.times_empty, subscriber.accepted.traffic()
        if traffic is None or subscriber in self._paused:
            return
        if subscriber.times_empty != times_empty:
            subscriber.times_empty, subscriber.waiting_bytes = times_empty, 0
        subscriber.waiting_bytes += traffic.received_bytes - subscriber.received_bytes
        subscriber.received_bytes = traffic.received_bytes
        if subscriber.waiting_bytes > WAITING_BYTES_MAX:
            subscriber.accepted.set_option(_SO_ATTACH_FILTER, _FILTER)
            self._paused.add(subscriber)
            self.pauses += 1
