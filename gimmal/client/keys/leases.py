"""The leases of the keys that a client has claimed, such as those of locks, and when to renew them. No I/O, no clock.

Nobody waits for a renewal: the client sends it in the background, and a lease looks at the call when it is asked. So
one timer serves all leases, and a partition that does not reply delays only its own.

While a lease is renewed, the timer keeps it and its client alive, so that the garbage collector ends neither.

All times are those of `read_clock_with_sleep`, because a lease also runs out while the holder's machine is suspended.
"""

import heapq
import math
import os
import weakref
from itertools import count
from typing import Any, Final, NamedTuple

from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import Flow
from gimmal.client.core.calls import Call

_RENEWALS_PER_LEASE: Final = 3
_CERTAIN_SHARE: Final = 0.95  # of a lease, because the clock of the cluster may run faster than that of the client

WAIT_MAX_S: Final = 1.0
"""The longest wait of a timer. Its clock stops while the machine sleeps, and the renewals are overdue after that."""


class _Renewal(NamedTuple):
    call: Call[bool]
    sent_at: float
    seconds: float


class Renewable:
    """What the timer renews: `key`, or several keys like it, for `seconds` at a time."""

    def __init__(self, key: bytes, seconds: float) -> None:
        self.key, self.seconds = key, seconds
        self.is_renewed = False
        self._held: dict[Renewable, object] | None = None

    def begin(self, held: "dict[Renewable, object]", client: object) -> None:
        """Be renewed until `end`, and keep the client in `held`, which belongs to the timer. `Renewals.add` follows."""
        self._held, self.is_renewed, held[self] = held, True, client

    def end(self) -> None:
        """End the renewals, if there are any."""
        self.is_renewed = False
        if self._held is not None:
            self._held.pop(self, None)

    def next_renewal_at(self, now: float) -> float:
        """Return when a lease that begins now, or is renewed now, is due."""
        return now + self.seconds / _RENEWALS_PER_LEASE

    def renewals(self, now: float) -> list[Call[Any]]:
        """Return the calls to send now."""
        raise NotImplementedError


class Lease(Renewable):
    """A key that exists with `version` for `seconds` from the time at which its claim was sent."""

    def __init__(self, commands: Commands, key: bytes, version: int, seconds: float, sent_at: float) -> None:
        super().__init__(key, seconds)
        self.version = version
        self.owner = ""  # the value of the key, if this process has claimed it
        self._pid = os.getpid()
        self._commands = commands
        self._is_given_up = False
        self._lost_at = math.inf  # when a call was sent that has found another version
        self._certain_until = _certain_end(sent_at, seconds)
        self._wanted_until = -math.inf  # by `extend`; no renewal shortens that
        self._renewal: _Renewal | None = None  # the latest

    @property
    def is_inherited(self) -> bool:
        """Whether the lease belongs to the process that has forked this one."""
        return self._pid != os.getpid()

    def is_certain(self, now: float) -> bool:
        """Return whether the key is still there, unless somebody has deleted it since the latest renewal."""
        certain_until, lost_at = self._known()
        return now < certain_until and lost_at == math.inf and not self._is_given_up

    def give_up(self) -> None:
        """End the renewals and the certainty, before another thread or task than the holder deletes the key."""
        self._is_given_up = True
        self.end()

    def has_run_out(self, now: float) -> bool:
        """Return whether a lack of renewals may have ended the lease, rather than a write to its key."""
        certain_until, lost_at = self._known()
        return min(now, lost_at) >= certain_until

    def _known(self) -> tuple[float, float]:
        """Return `_certain_until` and `_lost_at` with the reply to the latest renewal. Any thread may call this."""
        renewal = self._renewal
        if renewal is None or not renewal.call.is_done or renewal.call.errors is not None:
            return self._certain_until, self._lost_at
        if not renewal.call.outcome():
            return self._certain_until, min(self._lost_at, renewal.sent_at)
        return max(self._certain_until, _certain_end(renewal.sent_at, renewal.seconds)), self._lost_at

    def renewals(self, now: float) -> list[Call[Any]]:
        """Return the call that renews the lease; none if the previous one is still on its way, or has found it lost."""
        if self._is_renewing():
            return []
        self._certain_until, self._lost_at = self._known()
        if self._lost_at < math.inf:
            self.end()
            return []
        seconds = max(self.seconds, self._wanted_until - now)
        self._renewal = renewal = _Renewal(self._commands.expire(self.key, seconds, self.version), now, seconds)
        return [renewal.call]

    def _is_renewing(self) -> bool:
        renewal = self._renewal
        return renewal is not None and not renewal.call.is_done

    def extend(self, seconds: float, now: float) -> Flow[bool]:
        """Let the lease end so many seconds from now; no earlier than before if it is renewed. Return False if lost."""
        if self.is_renewed:
            seconds = max(seconds, self.seconds, self._wanted_until - now)
        self._wanted_until = now + seconds
        # A renewal that is on its way may be applied after this call.
        certain_end = _certain_end(now, min(seconds, self.seconds) if self._is_renewing() else seconds)
        self._certain_until = min(self._certain_until, certain_end)  # the call may be applied without a reply
        if not (yield self._commands.expire(self.key, seconds, self.version)):
            self._lost_at = min(self._lost_at, now)
            return False
        self._certain_until = certain_end
        return True


def _certain_end(sent_at: float, seconds: float) -> float:
    return sent_at + _CERTAIN_SHARE * seconds


class Renewals:
    """The times at which leases are renewed. Its references are weak, so that a released lease is freed at once."""

    def __init__(self) -> None:
        self._due: list[tuple[float, int, weakref.ref[Renewable]]] = []
        self._numbers = count()

    def add(self, lease: Renewable, now: float) -> None:
        """Renew a lease for as long as it `is_renewed`."""
        due = lease.next_renewal_at(now), next(self._numbers), weakref.ref(lease)
        heapq.heappush(self._due, due)

    def next_at(self) -> float:
        """Return the time for `take_due`, or infinity."""
        while self._due:
            at, _, find = self._due[0]
            if (lease := find()) is not None and lease.is_renewed:
                return at
            heapq.heappop(self._due)
        return math.inf

    def take_due(self, now: float) -> list[Call[Any]]:
        """Return the calls to send."""
        calls = []
        while self.next_at() <= now:
            _, _, find = heapq.heappop(self._due)
            if (lease := find()) is not None:
                calls += lease.renewals(now)
                self.add(lease, now)
        return calls


def claimed_in(held: dict[Renewable, object]) -> list[Lease]:
    """Return the renewed leases whose keys this process has claimed."""
    return [lease for lease in held.copy() if isinstance(lease, Lease) and lease.owner]


def end_all(held: dict[Renewable, object]) -> None:
    """End the renewals of a client that closes. What it has not released runs out."""
    for lease in held.copy():
        lease.end()
