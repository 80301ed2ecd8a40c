"""Resolves the host name of a node to an *endpoint*, an IP address and port, at which a ZeroMQ socket really listens.

A name often has several addresses. For example, `localhost` is both ::1 and 127.0.0.1, but a node may listen on only
one of them. The resolver connects to all addresses at the same time, and uses the first that sends the ZeroMQ greeting.
An accepted connection is not enough, because a proxy may accept connections although no node is running.
"""

import _thread
import socket
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Final, NamedTuple

from gimmal.system.endpoints import NO_ADDRESS, Endpoint, look_up
from gimmal.system.waiting import READABLE, begin_connecting, check_connection, poll_of

SIGNATURE: Final = b"\xff"
"""The first byte that every ZeroMQ socket sends."""

SILENT: Final = "it accepts connections, but sends nothing"
"""The explanation for an endpoint that sends no greeting: a node that hangs, or a server that waits for a request."""

_ENDPOINTS_MAX: Final = 16
GREETING_TIMEOUT_S: Final = 2.0
_PREFERRED_ENDPOINT_TIMEOUT_S: Final = 0.3


class SearchResult(NamedTuple):
    """The result of `find_endpoint`: the endpoint that was found or None, and why each failed endpoint has failed.

    In `reasons`, the key None means that the name could not be resolved.
    """

    endpoint: Endpoint | None
    reasons: dict[Endpoint | None, str]


def find_endpoint(address: str, preferred: Endpoint | None = None, timeout: float = GREETING_TIMEOUT_S) -> SearchResult:
    """Resolve a `host:port`, and find an endpoint at which a ZeroMQ socket listens. `preferred` is tried first.

    `timeout` applies to the connections, not to the name lookup.
    """
    try:
        endpoints = look_up(address)[:_ENDPOINTS_MAX]
    except NO_ADDRESS as error:
        host = address.rpartition(":")[0]
        return SearchResult(None, {None: f"cannot resolve {host!r}: {getattr(error, 'strerror', None) or error}"})
    if preferred in endpoints and len(endpoints) > 1:
        result = _try_endpoints([preferred], min(timeout, _PREFERRED_ENDPOINT_TIMEOUT_S))
        if result.endpoint is not None:
            return result
    return _try_endpoints(endpoints, timeout)


def has_moved(address: str, endpoint: Endpoint) -> bool:
    """Return whether the host name in `address` no longer resolves to `endpoint`. Returns False if the lookup fails."""
    try:
        return endpoint not in look_up(address)
    except NO_ADDRESS:
        return False


def _try_endpoints(endpoints: Iterable[Endpoint], timeout: float) -> SearchResult:
    """Connect to all endpoints at once, and return the first endpoint that sends a ZeroMQ greeting."""
    give_up_at = time.monotonic() + timeout
    reasons: dict[Endpoint | None, str] = {}
    poll = poll_of()
    waiting: dict[int, tuple[Endpoint, socket.socket]] = {}
    with ExitStack() as stack:
        for endpoint in endpoints:
            try:
                one = stack.enter_context(socket.socket(endpoint.family, socket.SOCK_STREAM))
                begin_connecting(one, endpoint.address)
            except OSError as error:  # also if no descriptor is left, or the machine has no such addresses
                reasons[endpoint] = error.strerror or str(error)
                continue
            waiting[one.fileno()] = endpoint, one
            poll.register(one.fileno(), READABLE)
        while waiting and (left_s := give_up_at - time.monotonic()) > 0:
            for descriptor, _ in poll.poll(left_s * 1000):
                endpoint, one = waiting.pop(descriptor)
                poll.unregister(descriptor)
                reason = _why_not_zeromq(one)
                if reason is None:
                    return SearchResult(endpoint, reasons)
                reasons[endpoint] = reason
        for endpoint, one in waiting.values():
            reasons[endpoint] = SILENT if _is_connected(one) else "no connection: the address does not answer"
    return SearchResult(None, reasons)


def _why_not_zeromq(one: socket.socket) -> str | None:
    """Read from a socket that `poll` has reported. Return None if the peer is a ZeroMQ socket; otherwise a reason."""
    try:
        check_connection(one)
        received = one.recv(16)
    except OSError as error:
        return error.strerror or str(error)
    if received.startswith(SIGNATURE):
        return None
    return f"another server replied with {received!r}" if received else "the connection was closed"


def _is_connected(one: socket.socket) -> bool:
    try:
        one.getpeername()
    except OSError:
        return False
    return True


def start_thread(work: Callable[[], None], name: str) -> bool:
    """Run a function in a daemon thread. Return False if no thread can be started."""
    try:
        threading.Thread(target=work, name=name, daemon=True).start()
    except RuntimeError:  # the system has too many threads, or the interpreter ends
        return False
    return True


def start_without_waiting(work: Callable[[], None]) -> bool:
    """Run a function in a background thread, without waiting for the thread. Return False if no thread can start.

    Use this function instead of `start_thread` if the caller may hold the client's lock. `start_thread` waits until the
    new thread runs, and that wait causes two problems:

    - Under gevent, other greenlets run during the wait, and their calls would block on the lock.
    - Without gevent, an exception that a signal handler raises during the wait can get lost.
    """
    try:
        _thread.start_new_thread(work, ())
    except RuntimeError:  # the system has too many threads, or the interpreter ends
        return False
    return True
