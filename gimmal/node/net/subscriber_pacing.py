"""Pauses the connections of subscribers that send subscriptions faster than the node processes them.

libzmq processes all subscriptions that have arrived in one call, which takes seconds for some megabytes. To end the
connection would not help: `docs/internals/decisions.md#floods`. So a thread
attaches a socket filter that drops its data, and TCP sends the data again later. Data to the subscriber is not
affected.

libzmq buffers a message of several frames until its last one has arrived, and then processes all in one call too.
The socket looks empty meanwhile. So a connection that has sent much without any event stays paused until it has one.

A system without such filters ends the connection, at a higher limit. The subscriber then connects again.
"""

import threading
import time
from typing import Final

from gimmal.node.net.accepted import AcceptedConnection
from gimmal.node.net.sockets import SubscriberSocket
from gimmal.system.calls import Arrivals, pause_input, resume_input
from gimmal.system.facilities import tcp_support
from gimmal.wire.limits import HEARTBEAT_BYTES_PER_S

WAITING_BYTES_MAX: Final = 128 * 1024
"""Subscriptions of one connection that wait in the node: up to 50 ms of work."""

UNPAUSED_BYTES_MAX: Final = 8 * 1024 * 1024
"""The limit on a system that cannot pause. A client repeats all its subscriptions at once when it connects."""

_CHECK_S: Final = 0.05


class _Subscriber:
    """What one connection has sent until the check at `checked_at_s`: its `received_bytes`.

    - `waiting_bytes` of them have arrived since the socket was empty for the `times_empty`-th time.
    - `buffered_bytes` of them have arrived since its events were first seen to number `event_count`, besides
      heartbeats.
    """

    def __init__(self, accepted: AcceptedConnection) -> None:
        self.accepted = accepted
        self.received_bytes = self.waiting_bytes = self.times_empty = self.event_count = 0
        self.buffered_bytes = 0.0
        self.checked_at_s = time.monotonic()


class SubscriberPacing:
    """Watches the connections of a socket in a thread of its own. `pauses` counts how often one was paused."""

    def __init__(self, socket: SubscriberSocket) -> None:
        self.pauses = 0
        self._socket = socket
        self._can_pause = tcp_support().can_pause
        self._subscribers: dict[int, _Subscriber] = {}  # by descriptor; a later connection replaces an ended one
        self._paused: set[_Subscriber] = set()
        self._arrivals = Arrivals()
        self._is_closed = False
        self._is_needed = threading.Event()  # many nodes never have a subscriber
        self._thread = threading.Thread(target=self._run, name="gimmal-subscriber-pacing", daemon=True)
        self._thread.start()

    def add(self, accepted: AcceptedConnection) -> None:
        """Watch a connection."""
        self._subscribers[accepted.descriptor] = _Subscriber(accepted)
        self._arrivals.add(accepted.descriptor)
        self._is_needed.set()

    def close(self) -> None:
        """Stop the thread."""
        self._is_closed = True
        self._is_needed.set()
        self._thread.join()
        self._arrivals.close()

    def _run(self) -> None:
        self._is_needed.wait()
        while not self._is_closed:
            arrivals = self._arrivals.wait(_CHECK_S)
            # Data that libzmq has read before this thread runs is not reported.
            for descriptor in arrivals or (list(self._subscribers) if self._socket.is_behind else ()):
                self._check(self._subscribers[descriptor])
            self._resume()

    def _resume(self) -> None:
        """Resume the connections whose subscriptions the node has read."""
        for subscriber in list(self._paused):
            if subscriber.times_empty != self._socket.times_empty and not self._has_unfinished_message(subscriber):
                self._paused.remove(subscriber)
                subscriber.accepted.change(resume_input)

    def _event_count_of(self, subscriber: _Subscriber) -> int:
        return self._socket.event_count_by_descriptor.get(subscriber.accepted.descriptor, 0)

    def _has_unfinished_message(self, subscriber: _Subscriber) -> bool:
        """Return whether a connection is open, and has had no event since it has sent too much without one."""
        has_no_event = subscriber.event_count == self._event_count_of(subscriber)
        return (
            has_no_event and subscriber.buffered_bytes > WAITING_BYTES_MAX and subscriber.accepted.traffic() is not None
        )

    def _check(self, subscriber: _Subscriber) -> None:
        # The counts come first, so that the events of bytes that arrive later change them.
        times_empty, event_count = self._socket.times_empty, self._event_count_of(subscriber)
        traffic, now_s = subscriber.accepted.traffic(), time.monotonic()
        if traffic is None or subscriber in self._paused:
            return
        if subscriber.times_empty != times_empty:
            subscriber.times_empty, subscriber.waiting_bytes = times_empty, 0
        new_bytes = traffic.received_bytes - subscriber.received_bytes
        subscriber.waiting_bytes += new_bytes
        if subscriber.event_count == event_count:
            heartbeat_bytes = HEARTBEAT_BYTES_PER_S * (now_s - subscriber.checked_at_s)
            subscriber.buffered_bytes = max(0.0, subscriber.buffered_bytes + new_bytes - heartbeat_bytes)
        else:
            subscriber.event_count, subscriber.buffered_bytes = event_count, 0.0
        subscriber.received_bytes, subscriber.checked_at_s = traffic.received_bytes, now_s
        unread_bytes = max(subscriber.waiting_bytes, subscriber.buffered_bytes)
        if not self._can_pause:
            if unread_bytes > UNPAUSED_BYTES_MAX:
                subscriber.accepted.reset()
        elif unread_bytes > WAITING_BYTES_MAX:
            subscriber.accepted.change(pause_input)
            self._paused.add(subscriber)
            self.pauses += 1
