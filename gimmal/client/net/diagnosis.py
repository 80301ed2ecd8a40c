"""Diagnoses why a client gets no reply from a node, to give a useful error and to detect rejected credentials."""

import math
import re
import socket
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import zmq

from gimmal.client.core.machine import FORGETS_OUTAGE_AFTER_S, ClientCore
from gimmal.client.net.resolver import SIGNATURE, SILENT, find_endpoint, start_thread
from gimmal.client.net.sockets import NodeSockets
from gimmal.errors import AuthenticationFailed, NoRoute
from gimmal.security.key_pairs import ClientKey, encode, shown
from gimmal.system.endpoints import NO_ADDRESS, Endpoint, look_up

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
    """Examines addresses in the background: it takes up to 1 s, and longer for names."""

    def __init__(self, addresses: Iterable[str], key: ClientKey | None = None) -> None:
        self._addresses = tuple(addresses)
        self._reason_by_address: dict[str, str] = {}
        for address in self._addresses:
            start_thread(partial(self._examine, address, key), "gimmal-diagnosis")

    def _examine(self, address: str, key: ClientKey | None) -> None:
        self._reason_by_address[address] = explain(address, key)

    @property
    def is_done(self) -> bool:
        """Whether there is a reason for each address."""
        return len(self._reason_by_address) == len(self._addresses)

    @property
    def is_refused(self) -> bool:
        """Whether this client needs another key: a node refuses its key, and no other node may accept it."""
        reasons = list(self._reason_by_address.values())
        return self.is_done and _NO_REPLY not in reasons and any(isinstance(reason, WrongKey) for reason in reasons)

    def reason(self, address: str) -> str:
        """Return why there is no reply from an address, as far as it is known."""
        return self._reason_by_address.get(address, "no reply")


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
            events.add(sockets.try_handshake(endpoint, number, int(_TIMEOUT_S * 1000)))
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
        received = _exchange(endpoint, b"GET / HTTP/1.0\r\n\r\n")
    if received.startswith(SIGNATURE):  # a busy node, whose greeting was late
        return _NO_REPLY
    for server, pattern in _SERVERS:
        if re.match(pattern, received, re.IGNORECASE):
            return f"{server} listens there, not a node"
    if received:
        return f"another server listens there, not a node: it sent {received[:20]!r}"
    return "a TLS server listens there, not a node" if _speaks_tls(endpoint) else SILENT


def _exchange(endpoint: Endpoint, request: bytes, until: re.Pattern[bytes] = _ANYTHING, after_s: float = 0.0) -> bytes:
    """Send a request; return what arrives within the timeout, until it matches `until`."""
    received = b""
    give_up_at = time.monotonic() + _TIMEOUT_S
    with socket.socket(endpoint.family) as one:
        one.settimeout(_TIMEOUT_S)
        one.connect(endpoint.address)
        time.sleep(after_s)
        one.sendall(request)
        with suppress(OSError):
            while len(received) < _RECEIVED_MAX and (left_s := give_up_at - time.monotonic()) > 0:
                one.settimeout(left_s)
                part = one.recv(_RECEIVED_MAX)
                if not part:
                    break
                received += part
                if until.search(received):
                    break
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


_EXAMINE_AFTER_S: Final = 0.4
_CHECK_EVERY_S: Final = 0.1
_DIAGNOSIS_S: Final = 1.5
_SEED_CONNECTS_WITHIN_S: Final = 0.1
_SEED_REPLIES_WITHIN_S: Final = 1.0
_CHECK_SEEDS_EVERY_S: Final = 0.005


class FirstTable:
    """Decides how long a client waits for its first cluster table, and which error it raises.

    ZeroMQ does not report that a node has refused a key. So if no node is connected after 0.4 s, the client examines
    the addresses, and raises `AuthenticationFailed` if it needs another key. `timeout` is in seconds.

    A table with fewer nodes than there are seeds may be that of a second cluster. The client then waits briefly for the
    other seeds.
    """

    def __init__(self, core: ClientCore, seeds: tuple[str, ...], timeout: float, key: ClientKey | None) -> None:
        self._core = core
        self._seeds = seeds
        self._timeout = timeout
        self._key = key
        self._began_at = time.monotonic()
        self._table_at = math.inf
        self._diagnosis: Diagnosis | None = None
        self._examines_at = self._began_at + min(_EXAMINE_AFTER_S, timeout / 3)
        self._examines_again_at = self._began_at + max(timeout / 3, timeout - _DIAGNOSIS_S)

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
        if self._diagnosis is not None and self._diagnosis.is_refused:
            reasons = _reasons(self._core, self._seeds, self._diagnosis)
            raise AuthenticationFailed(f"cannot connect to {', '.join(self._seeds)}: {reasons}")
        if now >= self._began_at + self._timeout and self._diagnosis is not None:
            raise no_table(self._core, self._seeds, self._timeout, self._diagnosis)
        if now >= self._examines_at:
            self._examines_at, self._examines_again_at = self._examines_again_at, math.inf
            if self._examines_at == math.inf or not any(link.is_ready for link in self._core.links.values()):
                self._diagnosis = Diagnosis(self._seeds, self._key)
        is_waiting = self._diagnosis is not None and not self._diagnosis.is_done
        check_at = now + _CHECK_EVERY_S if is_waiting else self._examines_at
        return min(check_at, self._began_at + self._timeout)


def no_table(core: ClientCore, seeds: tuple[str, ...], timeout: float, diagnosis: Diagnosis) -> NoRoute:
    """Return the error of a client that found no cluster, with the reason for each seed."""
    reasons = _reasons(core, seeds, diagnosis)
    if not core.problem_by_address and not core.connected():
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
        if now > self._ended_at + FORGETS_OUTAGE_AFTER_S:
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


_REPLACE_AFTER_S: Final = 2.0
_PAUSE_MAX_S: Final = 5.0
"""Longer than the ZeroMQ handshake may take: otherwise a client would never connect to a very busy node."""

_CHECK_LINKS_EVERY_S: Final = 0.25


class RefusedLinks:
    """Finds the nodes whose sockets have to be replaced, because they may have refused the key of this client.

    After a refusal, ZeroMQ does not connect again. With a new socket, the client continues when its key has been added
    to the access file. Meanwhile its errors have the reason.

    It keeps the links that are not ready, with the time since when. Times are monotonic seconds.

    The pauses grow, unless the node has refused the key.
    """

    def __init__(self, key: ClientKey) -> None:
        self._key = key
        self._checks_at = 0.0
        self._unready_since: dict[str, float] = {}
        self._replaced_count: Counter[str] = Counter()
        self._diagnoses: dict[str, Diagnosis] = {}

    def check(self, core: ClientCore, now: float) -> list[str]:
        """Return the addresses whose sockets have to be replaced now."""
        if now < self._checks_at:
            return []
        self._checks_at = now + _CHECK_LINKS_EVERY_S
        unready = [address for address, link in core.links.items() if not link.is_ready]
        self._unready_since = {address: self._unready_since.get(address, now) for address in unready}
        for address in self._diagnoses.keys() - set(unready):
            core.problem_by_address.pop(address, None)
            del self._replaced_count[address]
        self._diagnoses = {address: one for address, one in self._diagnoses.items() if address in unready}
        for address, diagnosis in self._diagnoses.items():
            reason = diagnosis.reason(address)
            if isinstance(reason, WrongKey):
                core.problem_by_address[address] = f"{address}: {reason}"
        due = [address for address, since in self._unready_since.items() if now - since >= self._pause_s(address)]
        for address in due:
            self._unready_since[address] = now
            self._replaced_count[address] += 1
            self._diagnoses[address] = Diagnosis([address], self._key)
        return due

    def _pause_s(self, address: str) -> float:
        diagnosis = self._diagnoses.get(address)
        if diagnosis is not None and isinstance(diagnosis.reason(address), WrongKey):
            return _REPLACE_AFTER_S
        return min(_REPLACE_AFTER_S * 2.0 ** min(self._replaced_count[address], 2), _PAUSE_MAX_S)
