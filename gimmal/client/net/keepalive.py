"""Consumer heartbeats: tells nodes that this client is alive, so that they do not redeliver its queue messages.

A client sends a keepalive once a second, from the time at which it holds messages or waits for some. It names the
client to which the connection belongs. While the connection is open, the client is alive. ZeroMQ's own heartbeats keep
it open, also if no thread of the program can run. A thread with its own sockets sends the keepalives, and
`gimmal.client.core.keepalives` decides to which nodes. Details: `docs/explanation/client.md#keepalives`.

After a change of IP addresses, keepalives may reach the wrong node, and the right one would consider this client lost.
So a keepalive names the incarnation for which it is meant, and a different one replies. After such a reply, the thread
resolves the host name again.

When the client or the program ends, the thread sends a `Disconnect` instead. Then nodes redeliver the messages of the
client at once, without counting a failure.
"""

import atexit
import contextlib
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from random import SystemRandom
from typing import TYPE_CHECKING, Final

import zmq

from gimmal.client.core.keepalives import Keepalives
from gimmal.client.deliveries import Deliveries
from gimmal.client.net.handshakes import Handshakes
from gimmal.client.net.monitor import HANDSHAKES
from gimmal.client.net.sockets import NodeSockets
from gimmal.client.parameters import (
    CLOSE_FLUSH_S,
    HEARTBEAT_TIMEOUT_S,
    KEEPALIVE_EXIT_WAIT_S,
    KEEPALIVE_HEARTBEAT_INTERVAL_S,
    KEEPALIVE_INTERVAL_S,
    KEY_ROTATION_KEEPALIVE_INTERVAL_S,
)
from gimmal.client.per_process import PerProcess
from gimmal.cluster.table import SHARED_INCARNATION
from gimmal.errors import NoRoute, RemoteProtocolError
from gimmal.security.key_pairs import ClientKey
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_CLIENTS, KeepAlive, Message

if TYPE_CHECKING:
    from gimmal.client.core.machine import ClientCore

FRAMES_KEPT: Final = 2
_OPTIONS: Final = {
    zmq.SNDHWM: FRAMES_KEPT,
    zmq.RCVHWM: 0,  # replies are bounded by the keepalives; a full queue would stop the heartbeats
    zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES,
    zmq.HEARTBEAT_IVL: round(1000 * KEEPALIVE_HEARTBEAT_INTERVAL_S),
    zmq.HEARTBEAT_TIMEOUT: round(1000 * HEARTBEAT_TIMEOUT_S),
    zmq.HEARTBEAT_TTL: round(1000 * HEARTBEAT_TIMEOUT_S),  # tells the node when to close a silent connection
}
_BEGINS_WITHIN_S = 0.5


class Keepalive:
    """The keepalives of one client. The thread ends with `stop`, or when the client is garbage-collected.

    Either of them calls `on_close` with the id of the client, if that has ever consumed.
    """

    def __init__(self, key: ClientKey | None = None) -> None:
        self.on_close: Callable[[bytes], None] = lambda client: None
        self._report_close: Callable[[], object] | None = None
        self._key = key
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._watched: tuple[weakref.ref[Deliveries], weakref.ref[ClientCore]] | None = None

    def watch(self, deliveries: Deliveries, core: "ClientCore") -> None:
        """Set the sources: the deliveries of the client, and its core for addresses."""
        self._watched = weakref.ref(deliveries), weakref.ref(core)

    def start(self) -> None:
        """Start the thread, unless it runs. Raises RuntimeError if the system has no free thread.

        This waits until ZeroMQ has the first keepalives, usually for a few milliseconds. Otherwise a handler that keeps
        the global interpreter lock could stop the thread before any node knows of its connections.
        """
        if self._thread is None and self._watched is not None:
            with self._lock:
                if self._thread is None:
                    _started.get().add(self)
                    _watch_end_of_process()
                    if self._report_close is None and (deliveries := self._watched[0]()) is not None:
                        self._report_close = _on_end_of(deliveries, self.on_close)
                    has_begun = threading.Event()
                    arguments = has_begun, self._stopped, self._key, *self._watched
                    self._thread = threading.Thread(target=_run, args=arguments, name="gimmal-keepalive", daemon=True)
                    try:
                        self._thread.start()
                    except RuntimeError:
                        self._thread = None  # so that the next call tries again
                        raise
                    has_begun.wait(_BEGINS_WITHIN_S)

    def stop(self) -> None:
        """Stop the thread. It ends before its next keepalive."""
        if self._report_close is not None:
            self._report_close()
        self._stopped.set()

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until the thread has ended."""
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(timeout)


def _on_end_of(deliveries: Deliveries, on_close: Callable[[bytes], None]) -> Callable[[], object]:
    """Call `on_close` once: when the deliveries are garbage-collected, or when the result is called."""
    client, pid = deliveries.client, os.getpid()

    def report() -> None:
        if os.getpid() == pid:  # after a fork, the client still lives in the parent
            on_close(client)

    return weakref.finalize(deliveries, report)


def _run(
    has_begun: threading.Event,
    stopped: threading.Event,
    key: ClientKey | None,
    find_deliveries: "weakref.ref[Deliveries]",
    find_core: "weakref.ref[ClientCore]",
) -> None:
    # When a node changes its key, the next connection must exist before the node reports this client as lost.
    has_two_keys = key is not None and len(key.cluster) > 1
    interval_s = KEY_ROTATION_KEEPALIVE_INTERVAL_S if has_two_keys else KEEPALIVE_INTERVAL_S
    keepalives, client = Keepalives(SystemRandom(), interval_s), b""
    connections = _Connections(keepalives, key, keeps_frames=not has_two_keys)
    try:
        while True:
            deliveries, core = find_deliveries(), find_core()
            if deliveries is None or core is None:
                break
            connections.receive()
            client, is_stopped = deliveries.client, stopped.is_set()
            now = math.inf if is_stopped else time.monotonic()  # a last round adds the nodes of the latest deliveries
            outbox = keepalives.tick(core, client, deliveries.partitions, now)
            del deliveries, core
            connections.update_sockets()
            if is_stopped:
                break
            connections.send(outbox)
            has_begun.set()
            connections.repair(now)
            # Not on the sockets: under gevent, ZeroMQ would block all greenlets.
            stopped.wait(keepalives.due_at - time.monotonic())
        connections.send(keepalives.disconnects(client))
        connections.sockets.flush_on_close(CLOSE_FLUSH_S)
    finally:
        has_begun.set()
        connections.sockets.close_all()


class _Connections:
    """The sockets of the thread.

    With `keeps_frames`, a socket takes `FRAMES_KEPT` messages before it is connected. ZeroMQ then sends them even if no
    thread of the program can run. So an address counts as unconnected only when its socket refuses a message.
    """

    def __init__(self, keepalives: Keepalives, key: ClientKey | None, *, keeps_frames: bool) -> None:
        self.sockets = NodeSockets(zmq.DEALER, {**_OPTIONS, zmq.IMMEDIATE: int(not keeps_frames)}, lambda: None, key)
        self._keepalives = keepalives
        self._has_key = key is not None
        self._handshakes = Handshakes()
        self._unconnected: set[str] = set()
        if self._has_key:  # otherwise a handshake costs little, and no node refuses it
            self.sockets.watch(HANDSHAKES)

    def update_sockets(self) -> None:
        """Open and close sockets so that there is one for each address of the keepalives."""
        sockets, addresses = self.sockets, self._keepalives.addresses
        self._unconnected.intersection_update(addresses)
        for address in [address for address in sockets.by_address if address not in addresses]:
            sockets.close(address)
        for address in addresses:
            if address not in sockets.by_address:
                with contextlib.suppress(NoRoute):  # no descriptor is left: retried in the next turn
                    sockets.open(address)
        sockets.connect_found()

    def receive(self) -> None:
        """Pass on all replies, and check the name of each node that is not the expected one."""
        for address, socket in self.sockets.by_address.items():
            with contextlib.suppress(zmq.Again, RemoteProtocolError):
                while True:
                    reply = decode(socket.recv(zmq.NOBLOCK), TO_CLIENTS)
                    if not self._keepalives.is_from_expected_node(address, reply):
                        self.sockets.check_name(address, reply.cluster, reply.source, time.monotonic())
                    self._keepalives.receive(address, reply)

    def send(self, outbox: list[tuple[str, Message]]) -> None:
        """Send messages, and drop those that their socket does not take."""
        for address, message in outbox:
            if (socket := self.sockets.by_address.get(address)) is None:
                continue
            if isinstance(message, KeepAlive) and message.destination == SHARED_INCARNATION:
                # A wrong node would not reply, because it has the same incarnation.
                self.sockets.check_name(address, message.cluster, message.destination, time.monotonic())
            try:
                socket.send(encode(message), zmq.NOBLOCK)
            except zmq.Again:
                self._unconnected.add(address)
            else:
                self._unconnected.discard(address)

    def repair(self, now: float) -> None:
        """Try other ways to the unconnected addresses, except those whose handshake is under way."""
        sockets, handshakes = self.sockets, self._handshakes
        handshakes.update(self._unconnected, now)
        for address in self._unconnected:
            for event in sockets.take_events(address):
                handshakes.on_event(address, event, now)
            if not handshakes.is_under_way(address):
                self._keepalives.on_unreachable(address)
        for address in handshakes.take_to_search(now):
            if address in sockets.found_by_address:
                sockets.search(address)
        for address in handshakes.take_to_replace(now) if self._has_key else ():
            sockets.close(address)  # the next turn opens it again


_watched_processes: Final[set[int]] = set()
_started: Final = PerProcess(weakref.WeakSet[Keepalive])
_exit_handlers: Final[dict[Callable[[], None], None]] = {}


def call_at_exit(handler: Callable[[], None]) -> None:
    """Call a function once at the end of this process, while its clients are still connected."""
    _exit_handlers[handler] = None
    _watch_end_of_process()


def _watch_end_of_process() -> None:
    """Call `_end_all` also at the end of a process of `multiprocessing`, which does not run `atexit`."""
    # Such a process has imported the module. In any other, a thread may be in the middle of that import.
    finalize = getattr(sys.modules.get("multiprocessing.util"), "Finalize", None)
    if finalize is not None and os.getpid() not in _watched_processes:
        _watched_processes.add(os.getpid())
        finalize(None, _end_all, exitpriority=0)


@atexit.register
def _end_all() -> None:
    """Send a `Disconnect` for all clients of this process, after their last writes."""
    for handler in list(_exit_handlers):
        handler()
    keepalives = list(_started.get())
    for keepalive in keepalives:
        keepalive.stop()
    give_up_at = time.monotonic() + KEEPALIVE_EXIT_WAIT_S
    for keepalive in keepalives:
        keepalive.join(max(0.0, give_up_at - time.monotonic()))
