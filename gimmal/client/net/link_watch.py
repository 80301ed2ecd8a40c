"""Watches a client's sockets that have no connection, and diagnoses or replaces them when `Handshakes` says so.

The client learns of handshakes from ZeroMQ's socket monitors. Until the client has its first cluster table, the
monitors report all handshake events. Afterwards they report less, because events that an idle client does not read
would pile up in memory (see `gimmal.client.net.monitor`). A client with credentials then monitors only refused
handshakes, and a client without credentials closes its monitors.
"""

import math
from collections.abc import Container
from typing import Final

from gimmal.client.core.machine import ClientCore
from gimmal.client.net.diagnosis import Diagnosis, WrongKey
from gimmal.client.net.handshakes import Event, Handshakes
from gimmal.client.net.monitor import HANDSHAKES, NOTHING, REFUSALS
from gimmal.client.net.sockets import NodeSockets
from gimmal.client.parameters import HANDSHAKE_RETRY_S
from gimmal.security.key_pairs import ClientKey


class LinkWatch:
    """Diagnoses and repairs the sockets of one client that have no connection. Times are monotonic seconds.

    Create it before the first socket is opened, so that no handshake event is missed.
    """

    def __init__(self, core: ClientCore, sockets: NodeSockets, key: ClientKey | None) -> None:
        self.handshakes: Final = Handshakes()
        self.diagnosis: Final = Diagnosis(key)
        self._core = core
        self._sockets = sockets
        self._monitored_events_after_first_table = REFUSALS if key is not None else NOTHING
        self._client_counts_as_idle_at = math.inf
        sockets.watch(HANDSHAKES)

    @property
    def is_connecting(self) -> bool:
        """Whether the client is still making its first connection, which lasts until `check` sees a cluster table.

        While this is True, `check` must be called in every turn of the event loop.
        """
        return self._sockets.watched_events == HANDSHAKES

    def check(self, blocked: Container[str], now: float) -> list[str]:
        """Process handshake events, and start diagnoses that are due. Return the addresses that need a new socket.

        `blocked` has the addresses that are connected, but are not writable because of flow control.
        """
        core, sockets, handshakes = self._core, self._sockets, self.handshakes
        unconnected = [address for address, link in core.links.items() if not link.is_ready and address not in blocked]
        for address in handshakes.update(unconnected, now):
            if isinstance(self.diagnosis.forget(address), WrongKey):
                core.problem_by_address.pop(address, None)
        for address in unconnected:
            for event in sockets.take_events(address):
                # After the first table, only a search for the node's key reports a beginning. That says nothing about
                # the socket, and repeated searches would postpone the replacement of a dead socket for ever.
                if self.is_connecting or event is not Event.BEGAN:
                    handshakes.on_event(address, event, now)
            if core.table is not None and isinstance(reason := self.diagnosis.reason(address), WrongKey):
                core.problem_by_address[address] = f"{address}: {reason}"
        for address in handshakes.take_to_search(now, sees_handshakes_end=self.is_connecting):
            if address in sockets.found_by_address:
                sockets.search(address)
        if core.table is not None:
            sockets.watch(self._monitored_events_after_first_table)
        # A client that was idle has not read its sockets yet, so a link may have connected long ago. Skip this check.
        # Never skip two checks in a row, because a client that makes rare and short calls needs new sockets too.
        was_idle = now > self._client_counts_as_idle_at
        self._client_counts_as_idle_at = math.inf if was_idle else now + HANDSHAKE_RETRY_S
        if was_idle or sockets.watched_events == NOTHING:
            return []
        to_replace = handshakes.take_to_replace(now)
        for address in handshakes.take_to_examine(now):
            self.diagnosis.examine(address)
        return to_replace
