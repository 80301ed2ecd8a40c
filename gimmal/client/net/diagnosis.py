"""Diagnoses why a client gets no reply from a node, to give a useful error and to detect rejected credentials.

An examination opens several connections. So it takes place only after a handshake has failed, or when `connect` is
about to fail.
"""

import math
import re
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import zmq

from gimmal.client.core.machine import ClientCore
from gimmal.client.net.handshakes import Handshakes
from gimmal.client.net.resolver import SIGNATURE, SILENT, find_endpoint, start_without_waiting
from gimmal.client.net.sockets import NodeSockets
from gimmal.client.parameters import OUTAGE_RESET_AFTER_S
from gimmal.errors import AuthenticationFailed, NoRoute
from gimmal.security.key_pairs import ClientKey, encode, shown
from gimmal.system.endpoints import NO_ADDRESS, Endpoint, look_up, numeric

_TIMEOUT_S: Final = 0.3
_RECEIVED_MAX: Final = 4_096
_GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
"""The beginning of a ZeroMQ connection: https://rfc.zeromq.org/spec/23. The reply names the type of the socket."""
_VERSION: Final = _GREETING[:12]
"""The part after which the other side sends the name of its security mechanism."""

_MECHANISM: Final = re.compile(rb"NULL|PLAIN|CURVE|GSSAPI")
_SOCKET_TYPE: Final = re.compile(rb"Socket-Type")
_ANYTHING: Final = re.compile(b"")
_CURVE: Final = b"CURVE"
_NULL: Final = b"NULL"
_NEEDS_KEY: Final = 'it requires credentials: gimmal.connect(..., key_file="NAME.key"), or GIMMAL_KEY_FILE'
_ATTEMPTS: Final = 2
_ATTEMPTS_IF_CLOSED: Final = 8
_VISIBLE_S: Final = 0.05
_NO_REPLY: Final = "it accepts connections, but did not reply"
_SERVERS: Final = (("an HTTP server", rb"HTTP/|\s*<(!doctype|html)"), ("a Redis server", rb"-[A-Z]+ "))


class WrongKey(str):
    """The reason of a node that would serve this client with another key, or without one."""

    __slots__ = ()


class Diagnosis:
    """Examines addresses in the background: each takes up to 1 s, and longer for names."""

    def __init__(self, key: ClientKey | None = None) -> None:
        self._key = key
        self._running: set[str] = set()
        self._reason_by_address: dict[str, str] = {}

    def examine(self, address: str) -> None:
        """Begin to find out why there is no connection to an address, unless that is in progress."""
        self._start(address, partial(explain, address, self._key))

    def identify(self, address: str) -> None:
        """Begin to find out what has accepted a connection without a reply. That costs a node no handshake."""
        endpoint = numeric(address)  # a name is connected only after the greeting of a node
        self._start(address, lambda: _server_at(endpoint) if endpoint is not None else _NO_REPLY)

    def _start(self, address: str, find_reason: Callable[[], str]) -> None:
        def run() -> None:
            self._reason_by_address[address] = find_reason()
            self._running.discard(address)

        if address not in self._running:
            self._running.add(address)
            if not start_without_waiting(run):
                self._running.discard(address)

    def may_accept(self, address: str) -> bool:
        """Return whether an address is being examined, or has a node that was not found to refuse the key."""
        return address in self._running or self.reason(address) == _NO_REPLY

    def reason(self, address: str) -> str:
        """Return why there is no reply from an address, as far as it is known."""
        return self._reason_by_address.get(address, "no reply")

    def forget(self, address: str) -> str | None:
        """Remove and return the reason for an address."""
        return self._reason_by_address.pop(address, None)


def summary(reasons: Mapping[str, str]) -> str:
    """Return the reasons for all addresses in one line; only the reason if it is the same for all."""
    if len(set(reasons.values())) == 1:
        return next(iter(reasons.values()))
    return "; ".join(f"{address}: {reason}" for address, reason in reasons.items())


def explain(address: str, key: ClientKey | None = None) -> str:
    """Return why there is no reply from an address to a client with this key; a `WrongKey` if that is the reason."""
    endpoint, reasons = find_endpoint(address, timeout=_TIMEOUT_S)
    if endpoint is not None:
        reason = _explain_node(endpoint, key)
        if isinstance(reason, WrongKey) and key is not None and _has_other_node_for(key, address, endpoint):
            return _NO_REPLY
        return reason
    return summary({str(end): _server_at(end) if end and why == SILENT else why for end, why in reasons.items()})


def _explain_node(endpoint: Endpoint, key: ClientKey | None) -> str:
    """Return what a ZeroMQ socket shows of itself. Silence shows nothing: each connection may reach another process."""
    with suppress(OSError):
        greeting = _exchange(endpoint, _VERSION, until=_MECHANISM)
        if _CURVE in greeting:
            return _refusal_of(endpoint, key) if key is not None else _refusal_without_key(endpoint)
        if b"XPUB" in _exchange(endpoint, _GREETING, until=_SOCKET_TYPE):
            return "this is the pub/sub address of a node, not its client address"
        if key is not None and _NULL in greeting:
            return WrongKey(
                f"it uses no authentication, but the key file of client {key.name!r} was given: connect without it"
            )
    return _NO_REPLY


def _has_other_node_for(key: ClientKey, address: str, refusing: Endpoint) -> bool:
    """Return whether another endpoint of a name accepts a key. Nodes get a new access file at different times."""
    with suppress(*NO_ADDRESS, NoRoute):
        others = (find_endpoint(str(one), timeout=_TIMEOUT_S).endpoint for one in look_up(address) if one != refusing)
        return any(zmq.EVENT_HANDSHAKE_SUCCEEDED in _handshakes(one, key) for one in others if one is not None)
    return False


def _handshakes(endpoint: Endpoint, key: ClientKey) -> set[int]:
    """Return the events with which some handshakes end. Raises NoRoute if no descriptor is left.

    A node with another key just closes the connection. So does a load balancer that has chosen a failed process, but
    not every time.
    """
    sockets = NodeSockets(zmq.DEALER, {}, lambda: None, key)
    events: set[int] = set()
    try:
        for number in range(_ATTEMPTS_IF_CLOSED):
            if number >= max(_ATTEMPTS, len(key.cluster)) and events != {zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL}:
                break
            events.add(sockets.try_handshake(endpoint, number, _TIMEOUT_S))
            if zmq.EVENT_HANDSHAKE_SUCCEEDED in events:
                break
    finally:
        sockets.close_all()
    return events


def _refusal_without_key(endpoint: Endpoint) -> str:
    """Return the reason of a node that uses keys, after a handshake that is slow enough for it to log the address."""
    with suppress(OSError):
        _exchange(endpoint, _GREETING, until=_MECHANISM, after_s=_VISIBLE_S)
    return WrongKey(_NEEDS_KEY)


def _refusal_of(endpoint: Endpoint, key: ClientKey) -> str:
    """Return why a node that uses keys refuses this one."""
    try:
        events = _handshakes(endpoint, key)
    except NoRoute as error:
        return str(error)
    if zmq.EVENT_HANDSHAKE_FAILED_AUTH in events and zmq.EVENT_HANDSHAKE_SUCCEEDED not in events:
        public = shown(encode(key.pair.public))
        return WrongKey(
            f"it does not accept the credentials of client {key.name!r} ({public}): add them to the access file"
        )
    if events == {zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL}:
        expected = " or ".join(shown(encode(public)) for public in key.cluster)
        return WrongKey(
            f"it does not have the public key that the key file of {key.name!r} expects ({expected}), or it has "
            "exited or has too many connections: check that this is the right cluster"
        )
    return _NO_REPLY


def _server_at(endpoint: Endpoint) -> str:
    """Return which server accepts connections and waits for a request."""
    received = b""
    with suppress(OSError):
        try:
            received = _exchange(endpoint, b"GET / HTTP/1.0\r\n\r\n")
        except TimeoutError:  # a TLS server would have closed the connection
            return SILENT
    if received.startswith(SIGNATURE):  # a busy node, whose greeting was late
        return _NO_REPLY
    for server, pattern in _SERVERS:
        if re.match(pattern, received, re.IGNORECASE):
            return f"{server} listens there, not a node"
    if received:
        return f"another server listens there, not a node: it sent {received[:20]!r}"
    return "a TLS server listens there, not a node" if _speaks_tls(endpoint) else SILENT


def _exchange(endpoint: Endpoint, request: bytes, until: re.Pattern[bytes] = _ANYTHING, after_s: float = 0.0) -> bytes:
    """Send a request; return what arrives in time, until it matches `until`. Raises OSError if nothing does."""
    give_up_at = time.monotonic() + _TIMEOUT_S
    with socket.socket(endpoint.family) as one:
        one.settimeout(_TIMEOUT_S)
        one.connect(endpoint.address)
        time.sleep(after_s)
        one.sendall(request)
        received = one.recv(_RECEIVED_MAX)
        with suppress(OSError):
            while received and not until.search(received) and len(received) < _RECEIVED_MAX:
                one.settimeout(max(0.0, give_up_at - time.monotonic()))
                if not (part := one.recv(_RECEIVED_MAX)):
                    break
                received += part
    return received


def _speaks_tls(endpoint: Endpoint) -> bool:
    try:
        import ssl  # noqa: PLC0415 - it would delay the start of each client
    except (ImportError, OSError):  # no descriptor is left
        return False
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is sent
    try:
        with socket.socket(endpoint.family) as one:
            one.settimeout(_TIMEOUT_S)
            one.connect(endpoint.address)
            with context.wrap_socket(one):
                return True
    except ssl.SSLError as error:
        return "ALERT" in (error.reason or "")  # it refuses this client
    except OSError:
        return False


_CHECK_EVERY_S: Final = 0.2
_DIAGNOSIS_S: Final = 1.0
_SEED_CONNECTS_WITHIN_S: Final = 0.1
_SEED_REPLIES_WITHIN_S: Final = 1.0
_CHECK_SEEDS_EVERY_S: Final = 0.005


class FirstTable:
    """Decides how long a client waits for its first cluster table, and which error it raises.

    It raises `AuthenticationFailed` as soon as a seed has refused the key, and no other one may still accept it. In the
    last second of the `timeout`, it finds out what listens at the other seeds, to give a reason for each.

    A table with fewer nodes than there are seeds may be that of a second cluster. The client then waits briefly for the
    other seeds.
    """

    def __init__(
        self, core: ClientCore, seeds: tuple[str, ...], timeout: float, handshakes: Handshakes, diagnosis: Diagnosis
    ) -> None:
        self._core = core
        self._seeds = seeds
        self._timeout = timeout
        self._handshakes = handshakes
        self._diagnosis = diagnosis
        self._began_at = time.monotonic()
        self._table_at = math.inf
        self._examines_at = self._began_at + max(timeout / 3, timeout - _DIAGNOSIS_S)

    def is_done(self) -> bool:
        """Return whether the client has a table that it can use. Raises NoRoute if its seeds name two clusters."""
        core, now = self._core, time.monotonic()
        if core.table is None:
            return False
        if core.cluster_check.conflict:
            raise NoRoute(f"cannot connect: {core.cluster_check.conflict}")
        self._table_at = min(self._table_at, now)
        awaited = core.cluster_check.awaited(core.table)
        is_connected = any(core.links[seed].is_ready for seed in awaited)
        until = self._table_at + (_SEED_REPLIES_WITHIN_S if is_connected else _SEED_CONNECTS_WITHIN_S)
        return not awaited or now >= min(until, self._began_at + self._timeout)

    def check(self) -> float:
        """Return until when to wait for the table, by `time.monotonic`. Then call this again.

        Raises:
            AuthenticationFailed: the nodes do not accept the key of this client, or its lack of one.
            NoRoute: no seed returned a table within the timeout.
        """
        now = time.monotonic()
        if self._core.table is not None:
            return now + _CHECK_SEEDS_EVERY_S
        others = [seed for seed in self._seeds if not isinstance(self._diagnosis.reason(seed), WrongKey)]
        if len(others) < len(self._seeds) and not any(map(self._may_accept, others)):
            reasons = _reasons(self._core, self._seeds, self._diagnosis)
            raise AuthenticationFailed(f"cannot connect to {', '.join(self._seeds)}: {reasons}")
        if now >= self._examines_at:
            self._examines_at = math.inf
            for seed in others:
                (self._diagnosis.identify if self._is_reached(seed) else self._diagnosis.examine)(seed)
        elif now >= self._began_at + self._timeout:
            raise no_table(self._core, self._seeds, self._timeout, self._diagnosis)
        return min(now + _CHECK_EVERY_S, self._examines_at, self._began_at + self._timeout)

    def _may_accept(self, seed: str) -> bool:
        return self._is_reached(seed) or self._diagnosis.may_accept(seed)

    def _is_reached(self, seed: str) -> bool:
        return self._core.links[seed].is_ready or self._handshakes.is_under_way(seed)


def no_table(core: ClientCore, seeds: tuple[str, ...], timeout: float, diagnosis: Diagnosis) -> NoRoute:
    """Return the error of a client that found no cluster, with the reason for each seed."""
    reasons = _reasons(core, seeds, diagnosis)
    may_be_busy = any(diagnosis.may_accept(seed) or diagnosis.reason(seed) == SILENT for seed in seeds)
    if not core.problem_by_address and not may_be_busy:
        reasons += ". Check that the nodes run. If they were replaced, use the present nodes as seeds"
    return NoRoute(f"no cluster table from {', '.join(seeds)} within {timeout:g} s: {reasons}")


def _reasons(core: ClientCore, seeds: tuple[str, ...], diagnosis: Diagnosis) -> str:
    return summary({seed: core.problem_by_address.get(seed) or diagnosis.reason(seed) for seed in seeds})


_CONNECTS_WITHIN_S: Final = 0.25


class FailedConnects:
    """Decides how long a caller waits for an attempt to connect. Times are monotonic seconds.

    After an attempt has found no cluster, callers wait only for the first 0.25 s of each further one, which continues
    without them. So they fail fast during an outage. After a long pause without attempts, they wait again.
    """

    def __init__(self) -> None:
        self._began_at = self._ended_at = -math.inf
        self._failing_since = math.inf
        self._why = ""

    def on_attempt(self, now: float) -> None:
        """Note the start of an attempt."""
        self._began_at = now
        if now > self._ended_at + OUTAGE_RESET_AFTER_S:
            self._failing_since = math.inf

    def on_end(self, error: BaseException | None, now: float) -> None:
        """Note the end of an attempt. Other errors than `NoRoute`, such as a refused key, take no timeout."""
        self._failing_since = min(self._failing_since, self._began_at) if type(error) is NoRoute else math.inf
        self._ended_at = now
        self._why = str(error)

    def wait_s(self, timeout: float, now: float) -> float:
        """Return how long to wait for the attempt in progress: infinity, unless attempts have failed for `timeout`."""
        if now < self._failing_since + timeout:
            return math.inf
        return max(0.0, self._began_at + _CONNECTS_WITHIN_S - now)

    def error(self) -> NoRoute:
        """Return the error for a caller that does not wait for the end of the attempt."""
        return NoRoute(f"not connected, nothing was sent; the client keeps trying (last error: {self._why})")
