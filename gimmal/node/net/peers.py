"""A node's outgoing connections to other nodes, with one or two links for each peer address.

- A link is one ZeroMQ connection, used in one direction. The other node replies on its own link to this node.
- Entries and snapshots (`BULK`) have the second link, which opens with the first of them. Each link fails by itself.
  It connects to where the first one is connected, so that a new leader does not depend on a name server.
- Frames may be lost: the protocols above repeat them. A link queues frames only until its connection is established.
- When a connection fails, its frames are dropped, also new ones for up to 0.2 s. Then the next frame opens a new link.
- When a connection breaks, the node tests the address once, and reports a refusal or no
  answer. This detects a failed process before gossip does.
- A link closes when its name has moved to another IP address, because the old one may belong to another node now.

Reasons: `docs/internals/decisions.md#links-between-nodes`.

Addresses are resolved and tested without blocking the loop. libzmq resolves names in the thread that carries all
messages of a node, so a slow name server would stop the node. Here a separate thread resolves them, and libzmq gets
numeric addresses.

Only a refused connection proves that a process has ended: its machine is up, and no process listens. No answer, an
unreachable host or an unknown name prove nothing. Addresses come from other nodes, so an invalid one counts as
unknown.
"""

import asyncio
import itertools
import logging
import socket
import sys
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from errno import ECONNREFUSED, EINPROGRESS, EISCONN
from random import SystemRandom
from typing import Any, Final

import zmq

from gimmal.node.net.listeners import THREAD_FOR_BULK
from gimmal.node.net.sockets import send_frame
from gimmal.security.curve import connecting_options
from gimmal.security.key_pairs import ClientKey
from gimmal.system.endpoints import (
    NO_ADDRESS,
    PROBE_AFTER_S,
    PROBE_EVERY_S,
    PROBES_MAX,
    Endpoint,
    look_up,
    lookup_pause_s,
    numeric,
)
from gimmal.timing.backoff import QUICK_RETRY_S, STANDARD_RETRY_S, backoff_s
from gimmal.wire import limits
from gimmal.wire.codec import UnsupportedVersion, is_error_of_other_version
from gimmal.wire.messages import KINDS
from gimmal.wire.replication_messages import BULK

_ANSWERED_WITHIN_S: Final = 0.25
"""Longer than most round trips. The kernel answers, also for a process that hangs."""

_NAMED_WITHIN_S: Final = 0.3
"""A later result is ignored: by then a new process may listen."""


class ProbeResult(Enum):
    """The result of an attempt to connect. NONE stands for no answer."""

    ACCEPTED = auto()
    REFUSED = auto()
    NONE = auto()


_RESULT_BY_ERROR: Final = {0: ProbeResult.ACCEPTED, EISCONN: ProbeResult.ACCEPTED, ECONNREFUSED: ProbeResult.REFUSED}


async def resolve(address: str) -> list[Endpoint]:
    """Return all endpoints of a `host:port`; an empty list if the name is unknown."""
    endpoint = numeric(address)
    if endpoint is not None:
        return [endpoint]
    try:
        return await asyncio.get_running_loop().run_in_executor(None, look_up, address)
    except NO_ADDRESS:
        return []


async def probe_address(address: str, broken: Endpoint | None = None) -> ProbeResult:
    """Try to connect to a `host:port`. The result is REFUSED only if all endpoints of the name refuse.

    `broken` is the endpoint of a connection that has just broken. It is tested before the name is resolved: the network
    of a container ends less than 0.1 s after its process, and its name disappears too.
    """
    results = set()
    if broken is not None:
        results = {await _connect(broken)}
        if results != {ProbeResult.REFUSED}:
            return results.pop()
    try:
        async with asyncio.timeout(_NAMED_WITHIN_S if broken is not None else None):
            endpoints = await resolve(address)
    except TimeoutError:
        endpoints = []
    results |= {await _connect(endpoint) for endpoint in endpoints if endpoint != broken}
    if results == {ProbeResult.REFUSED}:
        return ProbeResult.REFUSED
    return ProbeResult.ACCEPTED if ProbeResult.ACCEPTED in results else ProbeResult.NONE


async def _connect(endpoint: Endpoint, timeout: float = _ANSWERED_WITHIN_S) -> ProbeResult:
    try:
        one = socket.socket(endpoint.family, socket.SOCK_STREAM)
        one.settimeout(0.0)
    except OSError:  # the limit of descriptors is reached
        return ProbeResult.NONE
    with one:
        error = one.connect_ex(endpoint.address)
        if error == EINPROGRESS:
            await _settled(one, timeout)
            error = one.connect_ex(endpoint.address)  # returns the result of the first call, also if this node was busy
    return _RESULT_BY_ERROR.get(error, ProbeResult.NONE)


async def _settled(one: socket.socket, timeout: float) -> None:
    """Return when a connection is established or has failed, or after `timeout` seconds."""
    loop, settled = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(one, settled.set)
    try:
        async with asyncio.timeout(timeout):
            await settled.wait()
    except TimeoutError:
        pass
    finally:
        loop.remove_writer(one)


logger = logging.getLogger("gimmal.node")

PEERS_MAX: Final = 256
LINKS_MAX: Final = 2 * PEERS_MAX
WAITING_FRAMES_MAX: Final = 256
WAITING_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit of frames that wait for a connection. Afterwards `WAITING_FRAMES_MAX` applies: libzmq reports no bytes."""

_BULK_KINDS: Final = frozenset(bytes([number]) for number, kind in KINDS.items() if kind.message_class in BULK)
_SOCKETS_PER_LINK: Final = 3  # its own, and both ends of its monitor
_OTHER_SOCKETS: Final = 64
_REFUSAL_EVERY_S: Final = 0.25
_SWEEP_EVERY_S: Final = 60.0
_CONNECT_TIMEOUT_MS: Final = 2_000
_HANDSHAKE_TIMEOUT_MS: Final = 3_000
_UNACKNOWLEDGED_MS: Final = 5_000
_NEVER_MS: Final = 3_600_000
# Plain integers: arithmetic on pyzmq's enumerations costs more than a send.
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_HANDSHAKE_SUCCEEDED: Final = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
_KEY_REFUSED: Final = (
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH),
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL),
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL),
)
"""Events before a disconnection if the other node has another cluster key, or only one of both has a key.

The last one is also reported for a node that ends meanwhile. So a single refusal is not logged.
"""

_LOGGED_REFUSALS: Final = 5
_WRONG_KEY: Final = "%s refuses connections of this node: give both the same cluster key file, or none"
_WATCHED_EVENTS: Final = sum(_KEY_REFUSED) + int(
    zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED
)
"""The possible results of a connection attempt. libzmq reports a failure as a retry, and a protocol error as a
disconnection."""


def new_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return a context for a node. With the default limit of libzmq, it would have too few sockets for all links."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, _SOCKETS_PER_LINK * LINKS_MAX + _OTHER_SOCKETS)
    return context


class Link:
    """One connection to another node, or an attempt to connect.

    Raises:
        zmq.ZMQError: the limit of sockets is reached.
    """

    _numbers = itertools.count()

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: Endpoint,
        keys: Mapping[zmq.SocketOption, int | bytes],
    ) -> None:
        self.endpoint = endpoint
        self.socket = context.socket(zmq.DEALER)
        try:
            self.monitor = context.socket(zmq.PAIR)
        except zmq.ZMQError:
            self.socket.close()
            raise
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.MAXMSGSIZE, limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES),
            (zmq.CONNECT_TIMEOUT, _CONNECT_TIMEOUT_MS),
            (zmq.HANDSHAKE_IVL, _HANDSHAKE_TIMEOUT_MS),
            (zmq.RECONNECT_IVL, _NEVER_MS),  # 0 would hide some failures
            (zmq.TCP_MAXRT, _UNACKNOWLEDGED_MS),
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.TCP_KEEPALIVE_IDLE, PROBE_AFTER_S),
            (zmq.TCP_KEEPALIVE_INTVL, PROBE_EVERY_S),
            (zmq.TCP_KEEPALIVE_CNT, PROBES_MAX),
            (zmq.SNDHWM, WAITING_FRAMES_MAX),
            (zmq.RCVHWM, 0),  # see gimmal.node.net.sockets; the first received frame closes the link
            (zmq.IPV6, 1),
            *keys.items(),
        ):
            self.socket.setsockopt(option, value)
        name = f"inproc://link-{next(self._numbers)}"
        try:
            self.monitor.setsockopt(zmq.LINGER, 0)
            self.socket.monitor(name, _WATCHED_EVENTS)
            self.monitor.connect(name)
            self.socket.connect(endpoint.url)
        except zmq.ZMQError:
            self.close()
            raise

    def descriptors(self) -> tuple[int, int]:
        """Return the edge-triggered descriptors of the monitor and of the socket itself."""
        return self.monitor.getsockopt(zmq.FD), self.socket.getsockopt(zmq.FD)  # type: ignore[return-value]

    def events(self) -> list[int]:
        """Return the events of the connection since the last call."""
        events = []
        try:
            while True:
                event, *_ = self.monitor.recv_multipart(_NOBLOCK)
                events.append(int.from_bytes(event[:2], sys.byteorder))
        except zmq.Again:
            return events

    def is_answered(self) -> bool:
        """Return whether the other side has sent a frame. Nodes of this protocol version never do."""
        return bool(self.socket.getsockopt(_EVENTS) & _POLLIN)  # type: ignore[operator] # pyzmq: int or bytes

    def close(self) -> None:
        """Close the connection, and drop frames that are not sent yet."""
        self.socket.disable_monitor()
        self.monitor.close()
        self.socket.close()


@dataclass(slots=True)
class Peer:
    """The state of the link to one address. `bulk` is that of the second link. Times are those of the loop.

    `waiting` buffers frames while the name is resolved. `waiting_bytes` counts them and those in the link, until it
    `is_connected`. After `failures` failed connections in a row, no link opens before `opens_at_s`. `refusals` counts
    those in which the cluster key was refused. The address is not probed again before `probes_at_s`.
    """

    address: str
    link: Link | None = None
    bulk: "Peer | None" = None
    was_used: bool = True
    is_forgotten: bool = False
    attempts: int = 0
    is_resolving: bool = False
    waiting: list[bytes] = field(default_factory=list)
    waiting_bytes: int = 0
    is_connected: bool = False
    failures: int = 0
    refusals: int = 0
    opens_at_s: float = 0.0
    is_probing: bool = False
    probes_at_s: float = 0.0
    has_answered: bool = False

    @property
    def with_bulk(self) -> "tuple[Peer, ...]":
        """This state, and that of the second link if there is one."""
        return (self,) if self.bulk is None else (self, self.bulk)


class PeerLinks:
    """The links of a node.

    `on_refused(address)` is called when an address refuses connections, and `on_unreachable(address)` when an address
    does not answer after its connection broke. `dropped` counts frames that were not sent. `key` returns the current
    key of the cluster. With a key, the context needs the I/O threads that `open_listeners` gives it.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        on_unreachable: Callable[[str], None],
        on_refused: Callable[[str], None],
        key: Callable[[], ClientKey] | None = None,
    ) -> None:
        self._context = context
        self._key = key
        self._on_unreachable = on_unreachable
        self._on_refused = on_refused
        self._peer_by_address: dict[str, Peer] = {}
        self._rng = SystemRandom()
        self._tasks: set[asyncio.Task[None]] = set()
        self._sweeper: asyncio.TimerHandle | None = None
        self._is_closed = False
        self.dropped = 0

    # -- sending ----------------------------------------------------------------------------------------------

    def send(self, address: str, frame: bytes) -> None:
        """Send a frame to the node at `host:port`, or drop and count it; only inside the running loop."""
        peer = self._peer_by_address.get(address)
        if peer is None:
            peer = self._new_peer(address)
        peer.was_used = True
        if frame[1:2] in _BULK_KINDS:
            if peer.bulk is None:
                peer.bulk = Peer(address)
            peer = peer.bulk
        if peer.waiting_bytes + len(frame) > WAITING_BYTES_MAX:
            self.dropped += 1
            return
        if peer.link is None and not self._try_to_open(peer, frame):
            return
        try:
            assert peer.link is not None
            send_frame(peer.link.socket, frame, _NOBLOCK)
        except zmq.Again:
            self.dropped += 1
        else:
            peer.waiting_bytes += 0 if peer.is_connected else len(frame)

    def close(self) -> None:
        """Close all links, and drop frames that are not sent yet."""
        self._is_closed = True
        for peer in list(self._peer_by_address.values()):
            self._forget(peer)
        for task in self._tasks:
            task.cancel()
        if self._sweeper is not None:
            self._sweeper.cancel()

    def refusal(self) -> str:
        """Return why a process that runs does not accept this node's connections; empty if there is none."""
        for peer in self._peer_by_address.values():
            if peer.refusals >= _LOGGED_REFUSALS:
                return _WRONG_KEY % peer.address
            if peer.has_answered:
                return f"{peer.address} is not the peer address of a node of this protocol version"
        return ""

    def count_connected(self, addresses: set[str]) -> int:
        """Return the number of these addresses whose first link has completed its handshake."""
        return sum(peer.is_connected for peer in self._peer_by_address.values() if peer.address in addresses)

    # -- links ------------------------------------------------------------------------------------------------

    def _new_peer(self, address: str) -> Peer:
        if self._sweeper is None:
            self._sweeper = asyncio.get_running_loop().call_later(_SWEEP_EVERY_S, self._sweep)
        if len(self._peer_by_address) >= PEERS_MAX:
            peers = list(self._peer_by_address.values())
            self._forget(next((peer for peer in peers if not peer.was_used), peers[0]))
        peer = self._peer_by_address[address] = Peer(address)
        return peer

    def _try_to_open(self, peer: Peer, frame: bytes) -> bool:
        """Open the link if possible; return whether it is open. While the name is resolved, keep the frame."""
        if peer.is_resolving:
            if len(peer.waiting) < WAITING_FRAMES_MAX:
                peer.waiting.append(frame)
                peer.waiting_bytes += len(frame)
                return False
        elif asyncio.get_running_loop().time() >= peer.opens_at_s:
            first = self._peer_by_address[peer.address]
            endpoint = first.link.endpoint if first.link is not None and first.is_connected else numeric(peer.address)
            if endpoint is not None:
                self._open(peer, endpoint)
            else:
                peer.is_resolving = True
                peer.waiting.append(frame)
                peer.waiting_bytes += len(frame)
                self._start(self._resolve(peer))
                return False
        if peer.link is None:
            self.dropped += 1
        return peer.link is not None

    async def _resolve(self, peer: Peer) -> None:
        endpoints = await resolve(peer.address)
        peer.is_resolving = False
        waiting, peer.waiting, peer.waiting_bytes = peer.waiting, [], 0
        if peer.is_forgotten:
            return
        if endpoints:  # try the addresses of a name one after the other
            self._open(peer, endpoints[peer.attempts % len(endpoints)])
        else:
            self._begin_outage(peer)
        if peer.link is None:
            self.dropped += len(waiting)
            return
        for frame in waiting:
            self.send(peer.address, frame)

    def _open(self, peer: Peer, endpoint: Endpoint) -> None:
        peer.attempts += 1
        keys = connecting_options(self._key(), peer.refusals) if self._key is not None else {}
        if keys and peer is self._peer_by_address[peer.address].bulk:
            keys = {**keys, zmq.AFFINITY: THREAD_FOR_BULK}
        try:
            link = peer.link = Link(self._context, endpoint, keys)
        except zmq.ZMQError as error:
            logger.debug("link to %s failed: %s", peer.address, error.strerror)
            self._begin_outage(peer)
            return
        loop = asyncio.get_running_loop()
        for descriptor, handler in zip(link.descriptors(), (self._on_event, self._on_answer), strict=True):
            loop.add_reader(descriptor, handler, peer)
            loop.call_soon(handler, peer)  # the descriptors are edge-triggered

    def _close_link(self, peer: Peer) -> None:
        if peer.link is not None:
            for descriptor in peer.link.descriptors():
                asyncio.get_running_loop().remove_reader(descriptor)
            peer.link.close()
            peer.link = None

    def _begin_outage(self, peer: Peer) -> None:
        self._close_link(peer)
        peer.waiting_bytes, peer.is_connected = 0, False
        now_s = asyncio.get_running_loop().time()
        peer.opens_at_s = now_s + backoff_s(peer.failures, QUICK_RETRY_S, STANDARD_RETRY_S, self._rng)
        peer.failures += 1

    def _forget(self, peer: Peer) -> None:
        for one in peer.with_bulk:
            self._close_link(one)
            one.is_forgotten = True
        del self._peer_by_address[peer.address]

    def _sweep(self) -> None:
        for peer in list(self._peer_by_address.values()):
            if not peer.was_used:
                self._forget(peer)
            peer.was_used = False
        self._sweeper = asyncio.get_running_loop().call_later(_SWEEP_EVERY_S, self._sweep)

    # -- events ----------------------------------------------------------------------------------------------

    def _on_event(self, peer: Peer) -> None:
        events = peer.link.events() if peer.link is not None else []
        for event in events:
            if event == _HANDSHAKE_SUCCEEDED:
                peer.failures = peer.refusals = 0
                peer.waiting_bytes, peer.is_connected = 0, True
                if peer.link is not None and numeric(peer.address) is None:
                    self._start(self._follow_name(peer, peer.link))
            elif event in _KEY_REFUSED:
                peer.refusals += 1
                if peer.refusals == _LOGGED_REFUSALS:
                    logger.warning(_WRONG_KEY, peer.address)
            else:
                broken = peer.link.endpoint if peer.link is not None and peer.is_connected else None
                self._begin_outage(peer)
                self._start_probe(peer, broken)
                return

    async def _follow_name(self, peer: Peer, link: Link) -> None:
        """Close a link once its name leads to another process. A link has no replies that could show a wrong node.

        It stays if the name is unknown or leads nowhere, so that a failed name server does not divide the cluster.
        """
        loop = asyncio.get_running_loop()
        connected_at_s = loop.time()
        while peer.link is link:
            await asyncio.sleep(lookup_pause_s(loop.time() - connected_at_s))
            endpoints = await resolve(peer.address)
            if link.endpoint in endpoints:
                continue
            results = [await _connect(endpoint, _CONNECT_TIMEOUT_MS / 1000) for endpoint in endpoints]
            if ProbeResult.ACCEPTED in results and peer.link is link:
                logger.info("reconnecting to %s: the name no longer leads to %s", peer.address, link.endpoint)
                for one in self._peer_by_address[peer.address].with_bulk:  # else the second would follow the first back
                    if one.link is not None and one.link.endpoint == link.endpoint:
                        self._begin_outage(one)

    def _on_answer(self, peer: Peer) -> None:
        if peer.link is None or not peer.link.is_answered():
            return
        if not peer.has_answered:
            peer.has_answered = True
            frame = peer.link.socket.recv(_NOBLOCK)
            if is_error_of_other_version(frame):
                logger.error("%s refuses this node: %s", peer.address, UnsupportedVersion(frame[0]))
            else:
                text = "%s is not a peer address: it sent a reply. Use the node's peer address, not its client address"
                logger.warning(text, peer.address)
        self._begin_outage(peer)

    def _start_probe(self, peer: Peer, broken: Endpoint | None) -> None:
        if not peer.is_probing and asyncio.get_running_loop().time() >= peer.probes_at_s:
            peer.is_probing = True
            self._start(self._probe(peer, broken))

    async def _probe(self, peer: Peer, broken: Endpoint | None) -> None:
        result = await probe_address(peer.address, broken)
        peer.is_probing = False
        if self._is_closed:
            return
        if result is ProbeResult.NONE and broken is not None:
            logger.debug("connection to %s broken: the address does not answer", peer.address)
            self._on_unreachable(peer.address)
        elif result is ProbeResult.REFUSED:
            peer.refusals = 0  # the process that had another key has ended
            peer.probes_at_s = asyncio.get_running_loop().time() + _REFUSAL_EVERY_S
            logger.debug("connection to %s refused", peer.address)
            self._on_refused(peer.address)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.result()  # raises an unexpected error, for the exception handler of the loop
