"""Decides when a client fetches the cluster table, and from which node. `machine` sends and receives the messages.

There are two reasons to fetch the table:

- A node *announces* a newer table: the header of its message has a higher table version than the client has. The client
  then asks that node.
- A node refuses an operation, or operations cannot be sent. The client then only suspects that its table is outdated,
  and asks a random node. It prefers nodes that have answered all its earlier table requests.

These rules decide when the requests are sent:

- Only one request is in flight at a time. After an announcement, the request has a random delay of up to 50 ms, so that
  many clients do not ask at once.
- After a timeout, the client asks another node, and doubles the timeout. After a slow reply, the timeout grows too, so
  that the client does not request a large table again while that table is still in transit. If the connection is lost,
  the client does not wait for the timeout.
- If a reply has no newer table, the next request waits longer, up to 0.5 s (`request_now` does not wait).
- A leader that reports too few in-sync replicas may be cut off from the cluster, and would then not know the newer
  table. So the client asks the other nodes instead.
- If a node does not deliver the table that it announced, the client ignores that node's announcements for some time,
  called a *penalty*. The penalty doubles with each failure, up to 30 s.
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

_PENALTY_FIRST_S: Final = 0.3
_PENALTY_MAX_S: Final = 30.0
_NO_ADDRESS: Final = ""


class _AnnouncedTableVersion:
    """The newest table version that one node has named in its messages, and when to ask that node for the table.

    A node may name version 9, for example, but then fail to deliver that table. `failure_count` counts consecutive
    failures of this kind. After a failure, the client ignores the node's versions until `penalty_ends_at`.
    """

    __slots__ = ("ask_at", "failure_count", "penalty_ends_at", "version")

    def __init__(self) -> None:
        self.version = 0
        self.ask_at = math.inf
        self.failure_count = 0
        self.penalty_ends_at = -math.inf


class TableRefresh:
    """Schedules a client's requests for the cluster table.

    The attribute `at` is the time at which to call `pick_node`; infinity if no request is needed.
    """

    def __init__(self, rng: "Random", now: float) -> None:
        self.at = now
        self._rng = rng
        self._table_version = 0
        self._next_request_at = now  # infinity if no request is scheduled
        self._announced_version_by_address: dict[str, _AnnouncedTableVersion] = {}
        self._awaited_address = _NO_ADDRESS  # the node that has the current request
        self._last_asked_address = _NO_ADDRESS
        self._avoided_address = _NO_ADDRESS  # see `request_elsewhere`; reset by a newer table
        self._request_time_by_address: dict[str, float] = {}  # unanswered requests, even after their timeout
        self._reply_deadline = math.inf
        self._reply_timeout_s = TABLE_TIMEOUT_S
        self._timeout_count = 0
        self._replies_without_newer_table = 0
        self._invalid_reply_count = 0
        self._backoff_until = -math.inf
        self._has_no_reachable_node = False

    # -- reasons ----------------------------------------------------------------------------------------------

    def request(self, now: float) -> None:
        """Schedule a table request to any node, for the time at which the current backoff ends."""
        if self._next_request_at == math.inf:
            if now > self._backoff_until + TABLE_BACKOFF_RESET_S:
                self._replies_without_newer_table = 0
            self._next_request_at = max(now, self._backoff_until)
            self._reschedule()

    def request_elsewhere(self, address: str, now: float) -> None:
        """Schedule a table request, and avoid the node at `address`, because it may be cut off from the cluster."""
        self._avoided_address = address
        self.request(now)

    def request_now(self, now: float) -> None:
        """Schedule a table request without any backoff.

        No second request is sent while a request is in flight. The reply to the request in flight also cancels the
        scheduled request, so call this method again after that reply if a new request is still needed.
        """
        self._next_request_at = now
        self._reschedule()

    def on_newer_version(self, address: str, version: int, now: float) -> None:
        """Record that a node's message has named a newer table version, and schedule a table request to that node."""
        announced = self._announced_version_by_address.get(address)
        if announced is None:
            announced = self._announced_version_by_address[address] = _AnnouncedTableVersion()
        if version > announced.version:
            announced.version = version
            announced.ask_at = max(now + self._rng.uniform(0, TABLE_JITTER_S), announced.penalty_ends_at)
            self._reschedule()

    # -- requests ---------------------------------------------------------------------------------------------

    def pick_node(self, ready: Iterable[str], now: float) -> str | None:
        """Return the address of the node to ask for the table now, and record the request.

        `ready` has the addresses with a writable socket. If it is empty, the result is None. If an earlier request is
        still in flight, that request counts as timed out.
        """
        if self._awaited_address:
            self._on_request_timeout(now)
        addresses = list(ready)
        self._has_no_reachable_node = not addresses
        if self._has_no_reachable_node:
            self.at = now + TABLE_TIMEOUT_S
            return None
        address = self._pick_node_with_newest_table(addresses, now) or self._pick_random_node(addresses)
        self._awaited_address = self._last_asked_address = address
        self._request_time_by_address[address] = now
        self._reply_deadline = now + backoff_s(self._timeout_count, self._reply_timeout_s, TABLE_TIMEOUT_MAX_S)
        self._reschedule()
        return address

    def awaits(self, address: str) -> bool:
        """Return whether the last table request to an address is still unanswered."""
        return address in self._request_time_by_address

    def _pick_node_with_newest_table(self, addresses: Collection[str], now: float) -> str | None:
        """Return the address of the node that has reported the highest table version; None if no version is newer.

        A node is skipped if it has recently failed to deliver the table that it reported.
        """
        newer = [
            (announced.version, address)
            for address, announced in self._announced_version_by_address.items()
            if announced.version > self._table_version and announced.penalty_ends_at <= now and address in addresses
        ]
        return max(newer)[1] if newer else None

    def _pick_random_node(self, addresses: list[str]) -> str:
        others = [address for address in addresses if address not in self._request_time_by_address]
        others = [address for address in others if address != self._avoided_address] or others
        others = others or [address for address in addresses if address != self._last_asked_address]
        return self._rng.choice(others or addresses)

    def _on_request_timeout(self, now: float) -> None:
        """Give up the request in flight after its timeout, so that the client can ask another node."""
        self._timeout_count += 1
        self._update_penalty(self._awaited_address, now)
        self._awaited_address = _NO_ADDRESS
        self._next_request_at = now

    def on_ready(self, now: float) -> None:
        """Handle a new connection. If a table request was waiting for a reachable node, it is due now."""
        if self._has_no_reachable_node:
            self._has_no_reachable_node = False
            self.at = now

    def on_unready(self, address: str, now: float) -> None:
        """Handle a lost connection. If the current table request was sent over it, ask another node within 50 ms.

        The timeout is not doubled, because a lost connection says nothing about how long replies take.
        """
        if address == self._awaited_address:
            self._awaited_address = _NO_ADDRESS
            self._next_request_at = now + self._rng.uniform(0, TABLE_JITTER_S)
            self._reschedule()

    def on_blocked(self, address: str, now: float) -> None:
        """Reschedule a table request that could not be sent, because the socket did not accept it."""
        self._request_time_by_address.pop(address, None)
        if address == self._awaited_address:
            self._awaited_address = _NO_ADDRESS
            self._next_request_at = now + TABLE_JITTER_S
            self._reschedule()

    # -- replies ----------------------------------------------------------------------------------------------

    def on_reply(self, address: str, version: int, now: float) -> float | None:
        """Handle a node's reply to a table request, and return the time at which that request was sent.

        The result is None if no request to this node was unanswered. `version` is the client's table version after it
        has applied the reply, or 0 if it still has no table.
        """
        asked_at = self._request_time_by_address.pop(address, None)
        if asked_at is not None:
            self._reply_timeout_s = min(TABLE_TIMEOUT_ADAPTED_MAX_S, max(TABLE_TIMEOUT_S, 2 * (now - asked_at)))
            self._timeout_count = 0
        is_newer, self._table_version = version > self._table_version, version
        if asked_at is not None:
            self._update_penalty(address, now)
        if is_newer:
            self._replies_without_newer_table = self._invalid_reply_count = 0
            self._backoff_until, self._avoided_address = -math.inf, _NO_ADDRESS
            self._awaited_address, self._next_request_at = _NO_ADDRESS, math.inf
        elif address == self._awaited_address:
            self._replies_without_newer_table += 1
            self._backoff_until = now + backoff_s(
                self._replies_without_newer_table, QUICK_RETRY_S, TABLE_BACKOFF_MAX_S, self._rng
            )
            self._awaited_address, self._next_request_at = _NO_ADDRESS, math.inf if version else self._backoff_until
        self._reschedule()
        return asked_at

    def on_invalid_table(self, address: str, now: float) -> None:
        """Handle a reply whose table could not be applied: schedule another request, with backoff if this repeats."""
        if self._request_time_by_address.pop(address, None) is None:
            return  # the client has not asked this node
        self._update_penalty(address, now)
        if address == self._awaited_address:
            self._awaited_address = _NO_ADDRESS
            self._invalid_reply_count += 1
            self._next_request_at = now
            if self._invalid_reply_count > 1:
                self._next_request_at += backoff_s(self._invalid_reply_count, QUICK_RETRY_S, _PENALTY_MAX_S, self._rng)
            self._reschedule()

    def retain(self, addresses: Collection[str]) -> None:
        """Forget the reported table versions and unanswered requests of all nodes that are not in `addresses`."""
        self._announced_version_by_address = {
            address: announced
            for address, announced in self._announced_version_by_address.items()
            if address in addresses
        }
        self._request_time_by_address = {
            address: at for address, at in self._request_time_by_address.items() if address in addresses
        }
        self._reschedule()

    def _update_penalty(self, address: str, now: float) -> None:
        """Update the *penalty* of a node: the time for which the client ignores the table versions that it reports.

        The penalty grows if the node has not delivered the table that it reported. Otherwise the penalty ends.
        """
        announced = self._announced_version_by_address.get(address)
        if announced is None:
            return
        if announced.version > self._table_version:
            announced.failure_count += 1
            announced.penalty_ends_at = now + backoff_s(
                announced.failure_count, _PENALTY_FIRST_S, _PENALTY_MAX_S, self._rng
            )
            announced.ask_at = announced.penalty_ends_at
        elif announced.version:
            announced.failure_count, announced.penalty_ends_at = 0, -math.inf
        if address not in self._request_time_by_address:  # the node has replied, so its announcement is used up
            announced.version = 0

    # -- time -------------------------------------------------------------------------------------------------

    def _reschedule(self) -> None:
        if self._awaited_address:
            self.at = self._reply_deadline
            return
        newer = [
            announced.ask_at
            for announced in self._announced_version_by_address.values()
            if announced.version > self._table_version
        ]
        self.at = min([self._next_request_at, *newer])


class RefreshWaiters:
    """The calls that wait for the next table refresh, such as `db.cluster()`. Times are monotonic seconds.

    A call is done when a node answers a table request that was sent after the call began. The reply to an earlier
    request is not enough, because it could lack a change of the cluster that the user already knows about.
    """

    def __init__(self) -> None:
        self._waiting_calls: list[tuple[float, Call[None]]] = []  # (start time, call), oldest first

    def __bool__(self) -> bool:
        return bool(self._waiting_calls)

    def add(self, call: Call[None], now: float) -> None:
        """Add a call that began at `now`."""
        self._waiting_calls.append((now, call))

    def next_deadline(self) -> float:
        """Return the earliest deadline of all waiting calls; infinity if there is none."""
        return min((call.deadline for _, call in self._waiting_calls), default=math.inf)

    def on_reply(self, asked_at: float) -> list[Call[None]]:
        """Handle the reply to a request sent at `asked_at`; return the calls that are done."""
        done = [call for since, call in self._waiting_calls if since <= asked_at]
        for call in done:
            call.results[0] = None
            call.open_count = 0
        self._waiting_calls = self._waiting_calls[len(done) :]
        return done

    def fail(self, why: Callable[[Call[None]], GimmalError], now: float = math.inf) -> list[Call[None]]:
        """Fail the waiting calls whose deadline is `now` or earlier, and return them.

        If `now` is omitted, all waiting calls fail. `why` is a function that builds the error for a call.
        """
        late = [call for _, call in self._waiting_calls if call.deadline <= now]
        self._waiting_calls = [(since, call) for since, call in self._waiting_calls if call.deadline > now]
        return [call for call in late if call.fail(call.first, why(call))]
