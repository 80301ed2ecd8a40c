"""Diagnoses why a client gets no reply from a node, to give a useful error and to detect rejected credentials.

Examining an address opens several connections, so the client does it only after a handshake has failed, or when
`connect` is about to fail.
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

_PROBE_TIMEOUT_S: Final = 0.3
_RECEIVED_BYTES_MAX: Final = 4_096
_ZMQ_GREETING: Final = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
"""The first bytes of a ZeroMQ connection (https://rfc.zeromq.org/spec/23). The peer replies with its socket type."""

_ZMQ_GREETING_UP_TO_VERSION: Final = _ZMQ_GREETING[:12]
"""The greeting up to the protocol version. After these bytes, the peer sends the name of its security mechanism."""

_MECHANISM_PATTERN: Final = re.compile(rb"NULL|PLAIN|CURVE|GSSAPI")
_SOCKET_TYPE_PATTERN: Final = re.compile(rb"Socket-Type")
_MATCH_ANYTHING: Final = re.compile(b"")
_CURVE_MECHANISM: Final = b"CURVE"
_NULL_MECHANISM: Final = b"NULL"
_NEEDS_CREDENTIALS_REASON: Final = (
    'it requires credentials: gimmal.connect(..., key_file="NAME.key"), or GIMMAL_KEY_FILE'
)
_HANDSHAKE_ATTEMPTS_MIN: Final = 2
_HANDSHAKE_ATTEMPTS_MAX: Final = 8
_GREETING_DELAY_S: Final = 0.05
_NO_REPLY_REASON: Final = "it accepts connections, but did not reply"
_KNOWN_SERVER_PATTERNS: Final = (("an HTTP server", rb"HTTP/|\s*<(!doctype|html)"), ("a Redis server", rb"-[A-Z]+ "))


class WrongKey(str):
    """An explanation which says that the credentials are the problem: they are wrong, missing, or not expected."""

    __slots__ = ()


class Diagnosis:
    """Finds out in background threads why addresses do not reply.

    Examining an address normally takes at most 1 s, plus the time for a name lookup.
    """

    def __init__(self, key: ClientKey | None = None) -> None:
        self._key = key
        self._addresses_in_progress: set[str] = set()
        self._reason_by_address: dict[str, str] = {}

    def examine(self, address: str) -> None:
        """Start to find out why the client cannot connect to an address, unless that is already in progress."""
        self._start_in_background(address, partial(explain, address, self._key))

    def identify(self, address: str) -> None:
        """Start to find out what kind of server has accepted a connection, but does not reply.

        Unlike `examine`, this performs no ZeroMQ handshake, because a handshake adds to the load of a busy node.
        """
        # None for a host name, to which the client connects only after a node has greeted it there.
        endpoint = numeric(address)
        self._start_in_background(
            address, lambda: _identify_server(endpoint) if endpoint is not None else _NO_REPLY_REASON
        )

    def _start_in_background(self, address: str, find_reason: Callable[[], str]) -> None:
        def run() -> None:
            self._reason_by_address[address] = find_reason()
            self._addresses_in_progress.discard(address)

        if address not in self._addresses_in_progress:
            self._addresses_in_progress.add(address)
            if not start_without_waiting(run):
                self._addresses_in_progress.discard(address)

    def may_accept(self, address: str) -> bool:
        """Return whether a node at this address may still accept the client's credentials.

        The result is True in two cases:

        - The address is still being examined.
        - The examination has found a node there, and that node has not refused the credentials.
        """
        return address in self._addresses_in_progress or self.reason(address) == _NO_REPLY_REASON

    def reason(self, address: str) -> str:
        """Return why there is no reply from an address, as far as it is known."""
        return self._reason_by_address.get(address, "no reply")

    def forget(self, address: str) -> str | None:
        """Remove and return the stored explanation of why an address does not reply, or None."""
        return self._reason_by_address.pop(address, None)


def summary(reasons: Mapping[str, str]) -> str:
    """Join the reasons why several addresses do not reply into one line. If all reasons are equal, return only one."""
    if len(set(reasons.values())) == 1:
        return next(iter(reasons.values()))
    return "; ".join(f"{address}: {reason}" for address, reason in reasons.items())


def explain(address: str, key: ClientKey | None = None) -> str:
    """Connect to an address, and return an explanation of why it does not serve a client with the credentials `key`.

    The result is a `WrongKey` if the credentials are the problem. This function blocks.
    """
    endpoint, reasons = find_endpoint(address, timeout=_PROBE_TIMEOUT_S)
    if endpoint is not None:
        reason = _diagnose_zeromq_socket(endpoint, key)
        if (
            isinstance(reason, WrongKey)
            and key is not None
            and _other_endpoint_accepts_credentials(key, address, endpoint)
        ):
            return _NO_REPLY_REASON
        return reason
    return summary({str(end): _identify_server(end) if end and why == SILENT else why for end, why in reasons.items()})


def _diagnose_zeromq_socket(endpoint: Endpoint, key: ClientKey | None) -> str:
    """Return why a ZeroMQ socket does not serve this client, judging by its greeting and by test handshakes.

    This function opens several connections. A load balancer may pass each connection to a different process. So if one
    connection gets no reply, the next connection may still get a reply.
    """
    with suppress(OSError):
        greeting = _send_and_receive(endpoint, _ZMQ_GREETING_UP_TO_VERSION, until=_MECHANISM_PATTERN)
        if _CURVE_MECHANISM in greeting:
            return (
                _explain_refused_credentials(endpoint, key)
                if key is not None
                else _explain_missing_credentials(endpoint)
            )
        if b"XPUB" in _send_and_receive(endpoint, _ZMQ_GREETING, until=_SOCKET_TYPE_PATTERN):
            return "this is the pub/sub address of a node, not its client address"
        if key is not None and _NULL_MECHANISM in greeting:
            return WrongKey(
                f"it uses no authentication, but the key file of client {key.name!r} was given: connect without it"
            )
    return _NO_REPLY_REASON


def _other_endpoint_accepts_credentials(key: ClientKey, address: str, refusing: Endpoint) -> bool:
    """Return whether a node at another IP address of the same host name accepts the credentials `key`.

    `refusing` is the endpoint that has refused them. Nodes may disagree about credentials, because they do not all get
    a new access file at the same time.
    """
    with suppress(*NO_ADDRESS, NoRoute):
        others = (
            find_endpoint(str(one), timeout=_PROBE_TIMEOUT_S).endpoint for one in look_up(address) if one != refusing
        )
        return any(zmq.EVENT_HANDSHAKE_SUCCEEDED in _try_handshakes(one, key) for one in others if one is not None)
    return False


def _try_handshakes(endpoint: Endpoint, key: ClientKey) -> set[int]:
    """Try several handshakes with an endpoint, and return the set of ZeroMQ events with which they have ended.

    If the peer has closed every connection so far, this function makes extra attempts to tell two causes apart:

    - The node has a different public key than the client expects. Then every handshake fails.
    - A load balancer has chosen a failed process. Then only some handshakes fail.

    Raises NoRoute if the client's process has no free file descriptor.
    """
    sockets = NodeSockets(zmq.DEALER, {}, lambda: None, key)
    events: set[int] = set()
    try:
        for number in range(_HANDSHAKE_ATTEMPTS_MAX):
            were_all_closed = events == {zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL}
            if number >= max(_HANDSHAKE_ATTEMPTS_MIN, len(key.cluster)) and not were_all_closed:
                break
            events.add(sockets.try_handshake(endpoint, number, _PROBE_TIMEOUT_S))
            if zmq.EVENT_HANDSHAKE_SUCCEEDED in events:
                break
    finally:
        sockets.close_all()
    return events


def _explain_missing_credentials(endpoint: Endpoint) -> str:
    """Return the error text for a client that has no credentials, at a node that requires credentials.

    This function first makes a deliberately slow handshake. That gives the node time to log the client's address before
    the connection closes, so that an operator can see which client lacks credentials.
    """
    with suppress(OSError):
        _send_and_receive(endpoint, _ZMQ_GREETING, until=_MECHANISM_PATTERN, after_s=_GREETING_DELAY_S)
    return WrongKey(_NEEDS_CREDENTIALS_REASON)


def _explain_refused_credentials(endpoint: Endpoint, key: ClientKey) -> str:
    """Try handshakes with a node that requires credentials, and return why it does not accept `key`.

    The result is a `WrongKey` only if the handshakes point to the credentials. If a handshake succeeds, or the outcome
    is unclear, the result says only that the node did not reply.
    """
    try:
        events = _try_handshakes(endpoint, key)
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
    return _NO_REPLY_REASON


def _identify_server(endpoint: Endpoint) -> str:
    """Return a description of the server at an endpoint that accepts connections, but sends nothing by itself.

    This function sends an HTTP request, and recognises HTTP, Redis and TLS servers by their reaction.
    """
    received = b""
    with suppress(OSError):
        try:
            received = _send_and_receive(endpoint, b"GET / HTTP/1.0\r\n\r\n")
        except TimeoutError:  # a TLS server would have closed the connection
            return SILENT
    if received.startswith(SIGNATURE):  # a busy node, whose greeting was late
        return _NO_REPLY_REASON
    for server, pattern in _KNOWN_SERVER_PATTERNS:
        if re.match(pattern, received, re.IGNORECASE):
            return f"{server} listens there, not a node"
    if received:
        return f"another server listens there, not a node: it sent {received[:20]!r}"
    return "a TLS server listens there, not a node" if _speaks_tls(endpoint) else SILENT


def _send_and_receive(
    endpoint: Endpoint, request: bytes, until: re.Pattern[bytes] = _MATCH_ANYTHING, after_s: float = 0.0
) -> bytes:
    """Connect to an endpoint, wait for `after_s`, send `request`, and return the bytes that arrive.

    Reading stops when the bytes contain the pattern `until`, or after a short timeout. By default, it stops after the
    first bytes. The result is empty if the peer closes the connection without sending anything. Raises OSError if the
    connection fails, or if nothing arrives in time.
    """
    give_up_at = time.monotonic() + _PROBE_TIMEOUT_S
    with socket.socket(endpoint.family) as one:
        one.settimeout(_PROBE_TIMEOUT_S)
        one.connect(endpoint.address)
        time.sleep(after_s)
        one.sendall(request)
        received = one.recv(_RECEIVED_BYTES_MAX)
        with suppress(OSError):
            while received and not until.search(received) and len(received) < _RECEIVED_BYTES_MAX:
                one.settimeout(max(0.0, give_up_at - time.monotonic()))
                if not (part := one.recv(_RECEIVED_BYTES_MAX)):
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
    context.verify_mode = ssl.CERT_NONE  # safe, because no data is sent over this connection
    try:
        with socket.socket(endpoint.family) as one:
            one.settimeout(_PROBE_TIMEOUT_S)
            one.connect(endpoint.address)
            with context.wrap_socket(one):
                return True
    except ssl.SSLError as error:
        return "ALERT" in (error.reason or "")  # a TLS server that refuses this client
    except OSError:
        return False


_CHECK_TABLE_EVERY_S: Final = 0.2
_DIAGNOSIS_DURATION_S: Final = 1.0
# These three apply after the first table has arrived, while `connect` waits for the replies of the remaining seeds.
_SEED_CONNECT_WAIT_S: Final = 0.1  # the longest wait if none of these seeds is connected
_SEED_REPLY_WAIT_S: Final = 1.0  # the longest wait otherwise
_CHECK_SEEDS_EVERY_S: Final = 0.005


class FirstTable:
    """Decides how long `connect` waits for the first cluster table, and which error it raises if no table arrives.

    - If a seed refuses the credentials, `connect` keeps waiting as long as another seed may still accept them. When no
      such seed is left, `check` raises `AuthenticationFailed`.
    - If no table has arrived shortly before the `timeout` ends, this class examines the seeds that have not refused the
      credentials. The error can then say for each seed why it has failed. The examination begins at most one second
      before the end.
    - If the table has fewer nodes than the client has seeds, some seeds may belong to another cluster. `connect` then
      waits briefly for the replies of the remaining seeds.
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
        self._table_received_at = math.inf
        self._start_diagnosis_at = self._began_at + max(timeout / 3, timeout - _DIAGNOSIS_DURATION_S)

    def is_done(self) -> bool:
        """Return whether `connect` can return: the client has a table, and need not wait for other seeds any longer.

        Raises NoRoute if the seeds are in two clusters.
        """
        core, now = self._core, time.monotonic()
        if core.table is None:
            return False
        if core.cluster_check.conflict:
            raise NoRoute(f"cannot connect: {core.cluster_check.conflict}")
        self._table_received_at = min(self._table_received_at, now)
        awaited = core.cluster_check.seeds_to_wait_for(core.table)
        is_connected = any(core.links[seed].is_ready for seed in awaited)
        until = self._table_received_at + (_SEED_REPLY_WAIT_S if is_connected else _SEED_CONNECT_WAIT_S)
        return not awaited or now >= min(until, self._began_at + self._timeout)

    def check(self) -> float:
        """Raise an error if the wait for the first table has failed. Otherwise return the time of the next check.

        The result is in monotonic seconds. Shortly before the timeout, this method also starts to examine the seeds.

        Raises:
            AuthenticationFailed: the client's credentials are refused, or are missing.
            NoRoute: no seed returned a table within the timeout.
        """
        now = time.monotonic()
        if self._core.table is not None:
            return now + _CHECK_SEEDS_EVERY_S
        others = [seed for seed in self._seeds if not isinstance(self._diagnosis.reason(seed), WrongKey)]
        if len(others) < len(self._seeds) and not any(map(self._may_accept_credentials, others)):
            reasons = _describe_seed_failures(self._core, self._seeds, self._diagnosis)
            raise AuthenticationFailed(f"cannot connect to {', '.join(self._seeds)}: {reasons}")
        if now >= self._start_diagnosis_at:
            self._start_diagnosis_at = math.inf
            for seed in others:
                if self._is_connected_or_in_handshake(seed):
                    self._diagnosis.identify(seed)
                else:
                    self._diagnosis.examine(seed)
        elif now >= self._began_at + self._timeout:
            raise no_table(self._core, self._seeds, self._timeout, self._diagnosis)
        return min(now + _CHECK_TABLE_EVERY_S, self._start_diagnosis_at, self._began_at + self._timeout)

    def _may_accept_credentials(self, seed: str) -> bool:
        return self._is_connected_or_in_handshake(seed) or self._diagnosis.may_accept(seed)

    def _is_connected_or_in_handshake(self, seed: str) -> bool:
        return self._core.links[seed].is_ready or self._handshakes.is_under_way(seed)


def no_table(core: ClientCore, seeds: tuple[str, ...], timeout: float, diagnosis: Diagnosis) -> NoRoute:
    """Return the error of a client that found no cluster, with the reason for each seed."""
    reasons = _describe_seed_failures(core, seeds, diagnosis)
    may_be_busy = any(diagnosis.may_accept(seed) or diagnosis.reason(seed) == SILENT for seed in seeds)
    if not core.problem_by_address and not may_be_busy:
        reasons += ". Check that the nodes run. If they were replaced, use the present nodes as seeds"
    return NoRoute(f"no cluster table from {', '.join(seeds)} within {timeout:g} s: {reasons}")


def _describe_seed_failures(core: ClientCore, seeds: tuple[str, ...], diagnosis: Diagnosis) -> str:
    return summary({seed: core.problem_by_address.get(seed) or diagnosis.reason(seed) for seed in seeds})


_FAIL_FAST_CONNECT_WAIT_S: Final = 0.25


class FailedConnects:
    """Decides how long a caller waits for a connection attempt, so that calls fail fast during an outage.

    Normally a caller waits until the attempt ends. That changes once attempts have found no cluster for as long as the
    caller's timeout. The caller then waits only until the current attempt is 0.25 s old, and the attempt continues in
    the background. If no attempt is made for `OUTAGE_RESET_AFTER_S`, callers wait for a whole attempt again. Times are
    monotonic seconds.
    """

    def __init__(self) -> None:
        self._attempt_began_at = self._attempt_ended_at = -math.inf
        self._failing_since = math.inf
        self._last_error_text = ""

    def on_attempt(self, now: float) -> None:
        """Record that a connection attempt has started."""
        self._attempt_began_at = now
        if now > self._attempt_ended_at + OUTAGE_RESET_AFTER_S:
            self._failing_since = math.inf

    def on_end(self, error: BaseException | None, now: float) -> None:
        """Record that a connection attempt has ended, with `error` or successfully.

        Only `NoRoute` counts as an outage. Other errors, such as refused credentials, are raised quickly anyway.
        """
        self._failing_since = min(self._failing_since, self._attempt_began_at) if type(error) is NoRoute else math.inf
        self._attempt_ended_at = now
        self._last_error_text = str(error)

    def wait_s(self, timeout: float, now: float) -> float:
        """Return how many seconds a caller should wait for the attempt in progress.

        The result is infinity unless attempts have been failing for at least `timeout` seconds.
        """
        if now < self._failing_since + timeout:
            return math.inf
        return max(0.0, self._attempt_began_at + _FAIL_FAST_CONNECT_WAIT_S - now)

    def error(self) -> NoRoute:
        """Return the error for a caller that does not wait for the end of the attempt."""
        return NoRoute(
            f"not connected, nothing was sent; the client keeps trying (last error: {self._last_error_text})"
        )
