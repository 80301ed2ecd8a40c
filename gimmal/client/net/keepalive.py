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
from collections import Counter
from collections.abc import Callable
from random import SystemRandom
from typing import TYPE_CHECKING, Final

import zmq

from gimmal.client.core.keepalives import EVERY_S, Keepalives
from gimmal.client.deliveries import Deliveries
from gimmal.client.net.sockets import NodeSockets
from gimmal.client.per_process import PerProcess
from gimmal.cluster.table import SHARED_INCARNATION
from gimmal.errors import NoRoute, RemoteProtocolError
from gimmal.security.key_pairs import ClientKey
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_CLIENTS, KeepAlive, Message

if TYPE_CHECKING:
    from gimmal.client.core.machine import ClientCore

READ_EVERY_S: Final = 0.2
"""The thread does not wait on its sockets, because ZeroMQ would block all greenlets under gevent."""
FRAMES_KEPT: Final = 2
_REPLACE_AFTER_S: Final = 5.0
_OPTIONS: Final = {
    zmq.SNDHWM: FRAMES_KEPT,
    zmq.RCVHWM: 0,  # replies are bounded by the keepalives; a full queue would stop the heartbeats
    zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES,
    zmq.HEARTBEAT_IVL: 500,  # each costs the node CPU time; with fewer, a shorter pause would close the connection
    zmq.HEARTBEAT_TIMEOUT: 3_000,
    zmq.HEARTBEAT_TTL: 3_000,  # after this time without a heartbeat, the node closes the connection
}
_LINGER_MS: Final = 100
_ENDS_WITHIN_S: Final = 0.5


class Keepalive:
    """The keepalives of one client. The thread ends with `stop`, or when the client is garbage-collected.

    Either of them calls `on_close` with the id of the client, if that has ever consumed.
    """

    def __init__(self, key: ClientKey | None = None) -> None:
        self.on_close: Callable[[bytes], None] = lambda client: None
        self._report_close: Callable[[], object] = lambda: None
        self._key = key
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._watched: tuple[weakref.ref[Deliveries], weakref.ref[ClientCore]] | None = None

    def watch(self, deliveries: Deliveries, core: "ClientCore") -> None:
        """Set the sources: the deliveries of the client, and its core for addresses."""
        self._watched = weakref.ref(deliveries), weakref.ref(core)

    def start(self) -> None:
        """Start the thread, unless it runs."""
        if self._thread is None and self._watched is not None:
            with self._lock:
                if self._thread is None:
                    _started.get().add(self)
                    _watch_end_of_process()
                    if (deliveries := self._watched[0]()) is not None:
                        self._report_close = _on_end_of(deliveries, self.on_close)
                    arguments = self._stopped, self._key, *self._watched
                    self._thread = threading.Thread(target=_run, args=arguments, name="gimmal-keepalive", daemon=True)
                    self._thread.start()

    def stop(self) -> None:
        """Stop the thread. It ends before its next keepalive."""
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
    stopped: threading.Event,
    key: ClientKey | None,
    find_deliveries: "weakref.ref[Deliveries]",
    find_core: "weakref.ref[ClientCore]",
) -> None:
    # When a node changes its key, the next connection must exist before the node reports this client as lost.
    has_two_keys = key is not None and len(key.cluster) > 1
    every_s = EVERY_S / 5 if has_two_keys else EVERY_S
    sockets = NodeSockets(zmq.DEALER, {**_OPTIONS, zmq.IMMEDIATE: int(has_two_keys)}, lambda: None, key)
    keepalives, client = Keepalives(SystemRandom(), every_s), b""
    failures: Counter[str] = Counter()
    try:
        while True:
            deliveries, core = find_deliveries(), find_core()
            if deliveries is None or core is None:
                break
            _receive(sockets, keepalives)
            client, is_stopped = deliveries.client, stopped.is_set()
            now = math.inf if is_stopped else time.monotonic()  # a last round adds the nodes of the latest deliveries
            outbox = keepalives.tick(core, client, deliveries.partitions, now)
            del deliveries, core
            _connect(sockets, keepalives.addresses)
            if is_stopped:
                break
            for address, message in outbox:
                is_sent = _send(sockets, address, message)
                failures[address] = 0 if is_sent else failures[address] + 1
                if not is_sent:
                    keepalives.on_unreachable(address)
                if key is not None and failures[address] * every_s >= _REPLACE_AFTER_S:
                    failures[address] = 0
                    sockets.close(address)  # the node may have refused the key, then ZeroMQ does not connect again
            stopped.wait(min(READ_EVERY_S, keepalives.round_at - time.monotonic()))
        for address, message in keepalives.disconnects(client):
            _send(sockets, address, message)
        sockets.linger(_LINGER_MS)
    finally:
        sockets.close_all()


def _connect(sockets: NodeSockets, addresses: list[str]) -> None:
    """Open and close sockets so that there is one for each of these addresses."""
    for address in [address for address in sockets.by_address if address not in addresses]:
        sockets.close(address)
    for address in addresses:
        if address not in sockets.by_address:
            with contextlib.suppress(NoRoute):  # no descriptor is left: retried in the next turn
                sockets.open(address)
    sockets.connect_found()


def _receive(sockets: NodeSockets, keepalives: Keepalives) -> None:
    """Pass on all replies, and check the name of each node that is not the expected one."""
    for address, socket in sockets.by_address.items():
        with contextlib.suppress(zmq.Again, RemoteProtocolError):
            while True:
                reply = decode(socket.recv(zmq.NOBLOCK), TO_CLIENTS)
                if not keepalives.is_from_expected_node(address, reply):
                    sockets.check_name(address, reply.cluster, reply.source, time.monotonic())
                keepalives.receive(address, reply)


def _send(sockets: NodeSockets, address: str, message: Message) -> bool:
    """Send a message; return False if there is no connection."""
    if address not in sockets.by_address:
        return False
    if isinstance(message, KeepAlive) and message.destination == SHARED_INCARNATION:  # a wrong node would not reply
        sockets.check_name(address, message.cluster, message.destination, time.monotonic())
    try:
        sockets.by_address[address].send(encode(message), zmq.NOBLOCK)
    except zmq.Again:  # not connected
        if address in sockets.found_by_address:
            sockets.search(address)
        return False
    return True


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
    give_up_at = time.monotonic() + _ENDS_WITHIN_S
    for keepalive in keepalives:
        keepalive.join(max(0.0, give_up_at - time.monotonic()))
