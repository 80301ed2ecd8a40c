"""Decides when a client fetches the cluster table, and from which node. `machine` sends and receives.

There are two reasons to fetch it. If the header of a message *announces* a newer table version, the client asks the
sender. After a refusal, or if operations cannot be sent, the client only suspects that its table is old. It then
*requests* one from any node, and chooses a different node each time.

- One request at a time, after a random delay of up to 50 ms, so that many clients do not ask at once.
- The client asks another node after a timeout, which doubles each time. It adapts to the last reply time, so that a
  large table is not requested again while it is in transit. A lost connection ends the request at once.
- If a reply has nothing newer, the next request waits longer, up to 0.5 s (`request_now` does not wait).
- A leader that lacks replicas may be cut off, and then has no newer table. The client asks the other nodes.
- If a node does not deliver the table that it announced, the client waits longer for it each time, up to 30 s.
"""

import math
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Final

from gimmal.client.core.calls import Call
from gimmal.client.parameters import (
    TABLE_BACKOFF_MAX_S,
    TABLE_BACKOFF_RESET_S,
    TABLE_JITTER_S,
    TABLE_TIMEOUT_ADAPTED_MAX_S,
    TABLE_TIMEOUT_MAX_S,
    TABLE_TIMEOUT_S,
)
from gimmal.errors import GimmalError
from gimmal.timing.backoff import QUICK_RETRY_S, backoff_s

if TYPE_CHECKING:
    from random import Random

_DISTRUST_FIRST_S: Final = 0.3
_DISTRUST_MAX_S: Final = 30.0
_NONE: Final = ""


class _Announcement:
    """The newest version that one node has announced, when to ask for it, and how often it was not delivered."""

    __slots__ = ("ask_at", "broken_count", "trusted_from", "version")

    def __init__(self) -> None:
        self.version = 0
        self.ask_at = math.inf
        self.broken_count = 0
        self.trusted_from = -math.inf


class TableRefresh:
    """The table requests of one client. `at` is when to call `pick_node` next; infinity if there is no reason."""

    def __init__(self, rng: "Random", now: float) -> None:
        self.at = now
        self._rng = rng
        self._version = 0
        self._request_at = now  # infinity: no request
        self._announced: dict[str, _Announcement] = {}
        self._asked = _NONE
        self._last_asked = _NONE
        self._avoided = _NONE  # until the next newer table
        self._asked_at: dict[str, float] = {}  # requests that may still get a reply, timed out or not
        self._give_up_at = math.inf
        self._reply_timeout_s = TABLE_TIMEOUT_S
        self._timeout_count = 0
        self._useless_count = 0
        self._invalid_count = 0
        self._pause_until = -math.inf
        self._has_no_node = False

    # -- reasons ----------------------------------------------------------------------------------------------

    def request(self, now: float) -> None:
        """Request a newer table from any node."""
        if self._request_at == math.inf:
            if now > self._pause_until + TABLE_BACKOFF_RESET_S:
                self._useless_count = 0
            self._request_at = max(now, self._pause_until)
            self._set_time()

    def request_elsewhere(self, address: str, now: float) -> None:
        """Request a newer table from another node than this one, which may be cut off from the others."""
        self._avoided = address
        self.request(now)

    def request_now(self, now: float) -> None:
        """Request a table without a pause; if a request is in flight, wait for its reply first."""
        self._request_at = now
        self._set_time()

    def on_newer_version(self, address: str, version: int, now: float) -> None:
        """Note that a node has announced a newer table."""
        announced = self._announced.get(address)
        if announced is None:
            announced = self._announced[address] = _Announcement()
        if version > announced.version:
            announced.version = version
            announced.ask_at = max(now + self._rng.uniform(0, TABLE_JITTER_S), announced.trusted_from)
            self._set_time()

    # -- requests ---------------------------------------------------------------------------------------------

    def pick_node(self, ready: Iterable[str], now: float) -> str | None:
        """Return the node to ask now, one of the reachable ones; None if there is none."""
        if self._asked:
            self._give_up(now)
        addresses = list(ready)
        self._has_no_node = not addresses
        if self._has_no_node:
            self.at = now + TABLE_TIMEOUT_S
            return None
        address = self._newest_node(addresses, now) or self._any_node(addresses)
        self._asked = self._last_asked = address
        self._asked_at[address] = now
        self._give_up_at = now + backoff_s(self._timeout_count, self._reply_timeout_s, TABLE_TIMEOUT_MAX_S)
        self._set_time()
        return address

    def awaits(self, address: str) -> bool:
        """Return whether the last request to an address has no reply yet."""
        return address in self._asked_at

    def _newest_node(self, addresses: Collection[str], now: float) -> str | None:
        """Return the node that has announced the newest table, if it is trusted."""
        newer = [
            (announced.version, address)
            for address, announced in self._announced.items()
            if announced.version > self._version and announced.trusted_from <= now and address in addresses
        ]
        return max(newer)[1] if newer else None

    def _any_node(self, addresses: list[str]) -> str:
        others = [address for address in addresses if address not in self._asked_at]
        others = [address for address in others if address != self._avoided] or others
        others = others or [address for address in addresses if address != self._last_asked]
        return self._rng.choice(others or addresses)

    def _give_up(self, now: float) -> None:
        """End the request in flight: another node is asked."""
        self._timeout_count += 1
        self._update_trust(self._asked, now)
        self._asked = _NONE
        self._request_at = now

    def on_ready(self, now: float) -> None:
        """Ask the node that has become reachable, if none was."""
        if self._has_no_node:
            self._has_no_node = False
            self.at = now

    def on_unready(self, address: str, now: float) -> None:
        """End a request over a lost connection, and ask another node within 50 ms.

        The timeout does not grow: the loss says nothing about how long replies take.
        """
        if address == self._asked:
            self._asked = _NONE
            self._request_at = now + self._rng.uniform(0, TABLE_JITTER_S)
            self._set_time()

    def on_blocked(self, address: str, now: float) -> None:
        """Take back a request that the socket did not accept."""
        self._asked_at.pop(address, None)
        if address == self._asked:
            self._asked = _NONE
            self._request_at = now + TABLE_JITTER_S
            self._set_time()

    # -- replies ----------------------------------------------------------------------------------------------

    def on_reply(self, address: str, version: int, now: float) -> float | None:
        """Handle a node's reply. `version` is that of the client's newest table now (0: it has none).

        Returns the time at which this node was asked; None if it was not.
        """
        asked_at = self._asked_at.pop(address, None)
        if asked_at is not None:
            self._reply_timeout_s = min(TABLE_TIMEOUT_ADAPTED_MAX_S, max(TABLE_TIMEOUT_S, 2 * (now - asked_at)))
            self._timeout_count = 0
        is_newer, self._version = version > self._version, version
        if asked_at is not None:
            self._update_trust(address, now)
        if is_newer:
            self._useless_count = self._invalid_count = 0
            self._pause_until, self._avoided = -math.inf, _NONE
            self._asked, self._request_at = _NONE, math.inf
        elif address == self._asked:
            self._useless_count += 1
            self._pause_until = now + backoff_s(self._useless_count, QUICK_RETRY_S, TABLE_BACKOFF_MAX_S, self._rng)
            self._asked, self._request_at = _NONE, math.inf if version else self._pause_until
        self._set_time()
        return asked_at

    def on_invalid_table(self, address: str, now: float) -> None:
        """Handle a reply that could not be applied: the client needs the whole table, from any node."""
        if self._asked_at.pop(address, None) is None:
            return  # it was not asked
        self._update_trust(address, now)
        if address == self._asked:
            self._asked = _NONE
            self._invalid_count += 1
            self._request_at = now
            if self._invalid_count > 1:
                self._request_at += backoff_s(self._invalid_count, QUICK_RETRY_S, _DISTRUST_MAX_S, self._rng)
            self._set_time()

    def retain(self, addresses: Collection[str]) -> None:
        """Forget all nodes except these."""
        self._announced = {address: announced for address, announced in self._announced.items() if address in addresses}
        self._asked_at = {address: at for address, at in self._asked_at.items() if address in addresses}
        self._set_time()

    def _update_trust(self, address: str, now: float) -> None:
        """Compare a node's announcement with the table that it has delivered, or should have."""
        announced = self._announced.get(address)
        if announced is None:
            return
        if announced.version > self._version:
            announced.broken_count += 1
            announced.trusted_from = now + backoff_s(
                announced.broken_count, _DISTRUST_FIRST_S, _DISTRUST_MAX_S, self._rng
            )
            announced.ask_at = announced.trusted_from
        elif announced.version:
            announced.broken_count, announced.trusted_from = 0, -math.inf
        if address not in self._asked_at:  # it has replied: the announcement is settled
            announced.version = 0

    # -- time -------------------------------------------------------------------------------------------------

    def _set_time(self) -> None:
        if self._asked:
            self.at = self._give_up_at
            return
        newer = [announced.ask_at for announced in self._announced.values() if announced.version > self._version]
        self.at = min([self._request_at, *newer])


class RefreshWaiters:
    """Calls that wait for the next table refresh (`db.cluster()`). Times are monotonic seconds.

    A call is done with the reply to any request that was sent after the call began. Replies to earlier requests may be
    older than what the user has observed.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[float, Call[None]]] = []  # (began at, call), in this order

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, call: Call[None], now: float) -> None:
        """Add a call that began at `now`."""
        self._waiting.append((now, call))

    def next_deadline(self) -> float:
        """Return the earliest deadline of all waiting calls; infinity if there is none."""
        return min((call.deadline for _, call in self._waiting), default=math.inf)

    def on_reply(self, asked_at: float) -> list[Call[None]]:
        """Handle the reply to a request sent at `asked_at`; return the calls that are done."""
        done = [call for since, call in self._waiting if since <= asked_at]
        for call in done:
            call.results[0] = None
            call.open_count = 0
        self._waiting = self._waiting[len(done) :]
        return done

    def fail(self, why: Callable[[Call[None]], GimmalError], now: float = math.inf) -> list[Call[None]]:
        """End the calls whose deadline is not after `now`, by default all; return them."""
        late = [call for _, call in self._waiting if call.deadline <= now]
        self._waiting = [(since, call) for since, call in self._waiting if call.deadline > now]
        return [call for call in late if call.fail(call.first, why(call))]
