"""Logs failed encryption handshakes: connections that close before the authenticator has seen their credentials.

libzmq reports a failed handshake without its connection, and directly afterwards the end of that connection. It does
not report addresses. The node reads an address from the descriptor, which fails if libzmq has closed it already.
"""

import logging
from typing import Final

import zmq

from gimmal.node.event_log import RateLimit

logger = logging.getLogger("gimmal.node")

_PROTOCOL: Final = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
FAILURES: Final = _PROTOCOL | int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
_REASONS: Final[dict[int, str]] = {
    zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH: "no credentials",
    zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC: "it expects another cluster key file",
}


class HandshakeLog:
    """Logs each pair of address and reason once a minute, and at most 256 pairs in a minute."""

    def __init__(self, domain: str) -> None:
        self._domain = domain
        self._failure: tuple[int, int] | None = None
        self._hosts: dict[int, str] = {}
        self._unconfirmed_hosts: dict[int, str] = {}
        self._log_limit = RateLimit()

    def on_accepted(self, descriptor: int, host: str) -> None:
        """Record the address of a descriptor. If the connection has ended, it may be that of a later one."""
        self._unconfirmed_hosts[descriptor] = host

    def confirm(self) -> None:
        """Confirm the addresses when no event waits: libzmq reports the end of a connection before it closes it."""
        self._hosts |= self._unconfirmed_hosts
        self._unconfirmed_hosts.clear()

    def on_failure(self, kind: int, code: int) -> None:
        """Record one of the events of `FAILURES`."""
        self._failure = kind, code

    def on_closed(self, descriptor: int, now_s: float) -> None:
        """Log the end of a connection if its handshake has failed."""
        self._unconfirmed_hosts.pop(descriptor, None)
        host = self._hosts.pop(descriptor, "unknown address")
        if self._failure is None:
            return
        (kind, code), self._failure = self._failure, None
        reason = _REASONS.get(code, "invalid handshake") if kind == _PROTOCOL else ""
        if not self._log_limit.allows((host, reason), now_s):
            return
        if reason:
            logger.warning("connection refused: %s, %s, domain %s", host, reason, self._domain)
        else:  # usually harmless: legitimate clients probe the port, to choose among the addresses of a name
            logger.debug("connection closed before authentication: %s, domain %s", host, self._domain)
