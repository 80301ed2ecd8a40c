"""Decides what a client does about a socket that has no connection: wait, examine the address, or replace it. No I/O.

With credentials, a handshake costs a node much more than a request. When many clients connect at once, each further
connection delays all of them. So a client waits for a handshake that is under way, and acts only after one has failed.

Reasons: `docs/explanation/client.md#handshakes`. Times are monotonic seconds.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto

from gimmal.client.parameters import HANDSHAKE_OVERDUE_S, HANDSHAKE_RETRY_S
from gimmal.timing.backoff import SLOW_RETRY_S
from gimmal.wire.limits import HANDSHAKE_TIMEOUT_S


class Event(Enum):
    """What has happened to a handshake."""

    BEGAN = auto()
    SUCCEEDED = auto()
    FAILED = auto()  # the connection has closed, also after a success; ZeroMQ usually tries again
    REFUSED = auto()  # for its key or its mechanism; ZeroMQ never connects this socket again


@dataclass(slots=True)
class _Outage:
    """The time for which one address has had no connection."""

    began_at: float
    replaces_at: float
    last_event: Event | None = None
    is_refused: bool = False  # the present socket was
    has_failed: bool = False  # a handshake has, since the last examination began
    examines_from: float = -math.inf
    searches_from: float = -math.inf

    @property
    def is_under_way(self) -> bool:
        return self.last_event in (Event.BEGAN, Event.SUCCEEDED)


class Handshakes:
    """The addresses to which one client has no connection.

    Events may be missing: ZeroMQ gives up on some servers without a refusal, and a monitor may report only refusals.
    So a socket also counts as failed if it has been silent for longer than a handshake may take.
    """

    def __init__(self) -> None:
        self._outages: dict[str, _Outage] = {}

    def update(self, unconnected: Collection[str], now: float) -> list[str]:
        """Set the addresses without a connection. Return the previous ones that are not among them."""
        before = self._outages
        self._outages = {address: before.get(address) or _Outage(now, _overdue_at(now)) for address in unconnected}
        return [address for address in before if address not in self._outages]

    def on_event(self, address: str, event: Event, now: float) -> None:
        """Record an event of an address without a connection."""
        outage = self._outages[address]
        outage.has_failed |= event in (Event.FAILED, Event.REFUSED) and outage.last_event is not Event.SUCCEEDED
        outage.last_event = event
        if not outage.is_refused:
            outage.is_refused = event is Event.REFUSED
            outage.replaces_at = now + HANDSHAKE_RETRY_S if outage.is_refused else _overdue_at(now)

    def is_under_way(self, address: str) -> bool:
        """Return whether a handshake is known to have begun, and its connection not to have closed."""
        return address in self._outages and self._outages[address].is_under_way

    def take_to_replace(self, now: float) -> list[str]:
        """Return the addresses that need a new socket now, so that the client continues once its key is accepted."""
        due = {address: outage for address, outage in self._outages.items() if now >= outage.replaces_at}
        for outage in due.values():
            outage.has_failed |= not outage.is_refused
            outage.is_refused, outage.last_event = False, None
            outage.replaces_at = _overdue_at(now)
        return list(due)

    def take_to_examine(self, now: float) -> list[str]:
        """Return the addresses at which to find out now why a handshake has failed."""
        due = {address: one for address, one in self._outages.items() if one.has_failed and now >= one.examines_from}
        for outage in due.values():
            outage.has_failed, outage.examines_from = False, now + HANDSHAKE_RETRY_S
        return list(due)

    def take_to_search(self, now: float) -> list[str]:
        """Return the addresses to look up again now. Such a search costs a connection, so the pauses double."""
        due = {
            address: outage
            for address, outage in self._outages.items()
            if now >= (max(outage.searches_from, outage.replaces_at) if outage.is_under_way else outage.searches_from)
        }
        for outage in due.values():
            outage.searches_from = now + min(max(SLOW_RETRY_S, now - outage.began_at), HANDSHAKE_TIMEOUT_S)
        return list(due)


def _overdue_at(now: float) -> float:
    """Return by when a socket that still tries has ended a handshake that begins now, and has begun the next one."""
    return now + HANDSHAKE_OVERDUE_S
