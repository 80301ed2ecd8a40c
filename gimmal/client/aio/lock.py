"""Distributed locks with a lease and a fencing token, for asyncio.

A lock is a key that expires: `lock:` and its name. Its version is the fencing token, and the condition of each further
operation. So a task that has lost its lease can neither release nor extend the lock of the next one.

A waiter watches the key until it does not exist, and then tries again. Waiters have no order.
"""

import asyncio
import math
import os
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Self
from weakref import WeakValueDictionary

from gimmal.client.calls.arguments import ProcessBound
from gimmal.client.calls.commands import Commands, Key, encode_key
from gimmal.client.calls.flows import BACKGROUND_TIMEOUT_S, AsyncFlowRunner, Flow
from gimmal.client.calls.numbers import Duration, seconds
from gimmal.client.keys import claims
from gimmal.client.keys.leases import Lease
from gimmal.client.keys.watch import wait_for_records
from gimmal.errors import GimmalError, InvalidArgument, LockNotAvailable, StaleLease
from gimmal.system.calls import read_clock_with_sleep
from gimmal.wire.quoting import quoted, with_key

_PREFIX: Final = b"lock:"
_WATCH_S: Final = 10.0
"""The longest wait of one request. A waiter notices an outage after it, and raises the error."""

_LEASE_S: Final = 30.0
_ON_POOLS: Final = claims.advice_on_pools(awaits=True)


@dataclass(slots=True)
class _Attempt:
    """A call of `acquire`: the id of its lock object, the hash of its task, and its token once it has succeeded.

    `lease_by_key` has what the same task has acquired in this context, through any lock object.
    """

    lock: object
    caller: int
    lease_by_key: WeakValueDictionary[bytes, Lease]
    token: int = 0


_ATTEMPTS: Final = ContextVar[tuple[_Attempt, ...]]("gimmal_lock_attempts", default=())
"""This context's latest calls of `acquire`. Helpers inherit them."""
_ATTEMPTS_MAX: Final = 32


class AsyncLock(ProcessBound):
    """A lock that only one task can hold at a time, among all tasks of all clients. Create it with `db.lock`.

    Use `async with`, or call `acquire` and `release`. Several tasks can share this object, and each of them acquires
    the lock for itself. The lock is not reentrant: a holder that asks for it again, without a timeout, gets an error.

    The lock expires when its lease runs out. So even a holder whose lease is renewed loses the lock if it is paused or
    cut off for that long. `is_held` turns false before that. A pause can also come right after this check. If that
    could do harm, pass `token` to the resource that the lock protects, and have the resource refuse any token that is
    lower than one it has seen.

    The client's `close` releases a lock whose lease is renewed. If the process exits without it, the lease runs out. A
    fixed lease lasts its time in both cases. A forked child holds nothing.

    A task can also release or extend a lock that another one has acquired through this object. If it has inherited
    the holder's `contextvars`, as with `shield` or `to_thread` of asyncio, it acts for that holder until its release.
    Otherwise the call is refused if it could be meant for an earlier holder: once a holder has lost its lease, and for
    30 s after a `release` that got no reply and may be repeated. It is also refused if its own `acquire` has failed.

    Example:
        ```python
        async with db.lock("report", lease=10.0) as lock:
            first = lock.token
            await lock.extend()  # 10 more seconds from now
            assert not await db.lock("report").acquire(timeout=0)
        async with db.lock("report") as lock:
            assert lock.token > first
        ```
    """

    def __init__(
        self,
        run_flow: AsyncFlowRunner,
        commands: Commands,
        name: Key,
        lease: Duration | None,
        timeout: Duration,
        *,
        keep_renewed: Callable[[Lease], None] | None,
    ) -> None:
        self.name = name
        self._run_flow = run_flow
        self._commands = commands
        self._key = encode_key(_PREFIX + encode_key(name))
        self._lease_s = _LEASE_S if lease is None else seconds("lease", lease, above_zero=True)
        self._keep_renewed = keep_renewed
        self._id = object()  # for contexts, which must not keep this object and its leases alive
        self._lease_by_token: dict[int, Lease] = {}
        self._timeout = seconds("timeout", timeout, may_be_infinite=True)
        self._token_by_holder: dict[object, int] = {}
        self._has_lost_holder = False
        self._pid = os.getpid()
        self._was_held_at_fork = False
        self._releasing: dict[int, float] = {}  # tokens whose `release` has no reply, and until when it may be repeated

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            text = f"lock {quoted(self.name)}: not acquired within {self._timeout:g} s: others hold it; retry"
            raise with_key(LockNotAvailable(text), self.name)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        token = self._token_of_caller()
        if not token and self._was_held_at_fork:  # a child leaves the block of its parent
            return
        try:
            await self.release()
        except GimmalError:
            if error is None:  # else the error of the block is the one to be seen
                raise
        finally:
            self._forget(token)  # nobody repeats this release

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def token(self) -> int:
        """The fencing token: a number that is higher for each new holder of the lock.

        Raises:
            StaleLease: the lock was not acquired with this object, or was released.
        """
        token = self._token_of_caller()
        if not token:
            unclear = "the call may be meant for another holder, so use the lock where it was acquired"
            advice = unclear + _ON_POOLS if self._token_by_holder else "acquire it first"
            raise with_key(StaleLease(f"lock {quoted(self.name)} is not held here: {advice}"), self.name)
        return token

    @property
    def is_held(self) -> bool:
        """Whether you hold the lock for certain. It asks no node, and turns false before the lease can have run out.

        It turns true again if a late renewal still finds the lock.
        """
        lease = self._lease_by_token.get(self._token_of_caller())
        return lease is not None and lease.is_certain(read_clock_with_sleep())

    def acquire(self, timeout: Duration | None = None) -> Coroutine[Any, Any, bool]:
        """Acquire the lock. Return True, or False if it did not become free within `timeout` seconds.

        The default is the `timeout` given to `db.lock`, and 0 means not to wait. If nodes do not reply, the call can
        take longer, by up to the client's own timeout.

        A call that is interrupted or raises an error does not leave the lock held: the client frees it in the
        background. Only if the client is closed first, or reaches no leader for 30 s, does the lock stay held until its
        lease runs out.

        Raises:
            InvalidArgument: there is no timeout, and the calling task holds this lock with a renewed lease. It would
                wait for itself. If another task is going to release the lock for it, pass a timeout.

        Example:
            ```python
            lock = db.lock("report")
            if await lock.acquire(timeout=0):
                try:
                    await db.set("report", "done")
                finally:
                    await lock.release()
            ```
        """
        if self._pid != os.getpid():
            self._forget_parent()
        # It is noted at the call, because asyncio's `wait_for` may do the rest in a copy of the caller's context.
        earlier, caller = _ATTEMPTS.get(), 0
        with suppress(RuntimeError):  # no event loop runs yet
            caller = hash(asyncio.current_task())
        is_same_caller = bool(earlier) and earlier[-1].caller == caller
        attempt = _Attempt(self._id, caller, earlier[-1].lease_by_key if is_same_caller else WeakValueDictionary())
        _ATTEMPTS.set((*earlier, attempt)[-_ATTEMPTS_MAX:])
        return self._acquire(attempt, timeout)

    async def _acquire(self, attempt: _Attempt, timeout: Duration | None) -> bool:
        wait_s = self._timeout if timeout is None else seconds("timeout", timeout, may_be_infinite=True)
        # `create_task(lock.acquire())` waits in another task, and leaves the holder free to release.
        may_wait_for_itself = wait_s == math.inf and attempt.caller == hash(asyncio.current_task())
        flow = self._claim(time.monotonic() + wait_s, attempt if may_wait_for_itself else None)
        lease = await self._run_flow(flow, None, extra_s=wait_s)
        if lease is None:
            return False
        attempt.token = lease.version
        self._has_lost_holder |= any(held not in self._releasing for held in self._token_by_holder.copy().values())
        self._end_lease(self._token_by_holder.get(asyncio.current_task(), 0))
        try:
            self._lease_by_token[lease.version] = lease
            self._token_by_holder[asyncio.current_task()] = lease.version
            if self._keep_renewed is not None:
                attempt.lease_by_key[self._key] = lease
                self._keep_renewed(lease)
        except BaseException:  # of a signal handler. Nobody would release the lock, so it has to run out
            self._forget(lease.version)
            raise
        return True

    def _claim(self, give_up_at: float, endless: _Attempt | None) -> Flow[Lease | None]:
        """Return the lease, whose version is the token; None if others have held the lock until `give_up_at`."""
        is_renewed = self._keep_renewed is not None
        while True:
            if lease := (yield from claims.claim(self._commands, self._key, self._lease_s, is_renewed=is_renewed)):
                return lease
            own = None if endless is None else endless.lease_by_key.get(self._key)
            if own and own.is_renewed and not own.is_inherited and (yield from claims.has_key(self._commands, own)):
                problem = "the caller holds it already, and would wait for ever; acquire it once, or pass a timeout"
                raise with_key(InvalidArgument(f"lock {quoted(self.name)}: {problem}{_ON_POOLS}"), self.name)
            is_free = False
            while not is_free:
                if (left_s := give_up_at - time.monotonic()) <= 0:
                    return None
                is_free = bool((yield from wait_for_records(self._commands, {self._key: None}, min(left_s, _WATCH_S))))

    async def release(self) -> None:
        """Release the lock.

        If the call is interrupted or nodes do not reply, the client keeps trying in the background, and you may call
        `release` again within 30 s. That call cannot tell whether the lease had expired, so it does not report that.

        Raises:
            StaleLease: you do not hold the lock, or its lease had expired, so that others may have held it meanwhile.
        """
        token = self.token
        is_repeated = token in self._releasing
        self._releasing[token] = math.inf
        self._end_lease(token)
        try:
            is_deleted = await self._run_flow(claims.free(self._commands, self._key, token), None)
        except BaseException:
            if self._token_by_holder.get(asyncio.current_task()) != token:
                self._disown(token)
            self._releasing[token] = time.monotonic() + BACKGROUND_TIMEOUT_S
            raise
        self._forget(token)
        if not is_deleted and not is_repeated:
            raise self._lost()

    def _disown(self, token: int) -> None:
        """Keep a token apart from its holder: if that acquires again, a repeated release must not free the new lock."""
        self._forget(token)
        self._releasing[token] = math.inf
        self._token_by_holder[object()] = token

    def _end_lease(self, token: int) -> None:
        if (lease := self._lease_by_token.get(token)) is not None:
            lease.end()
            self._lease_by_token.pop(token, None)

    def _forget(self, token: int) -> None:
        self._end_lease(token)
        for holder, held in self._token_by_holder.copy().items():
            if held == token:
                self._token_by_holder.pop(holder, None)
        self._releasing.pop(token, None)

    async def extend(self, lease: Duration | None = None) -> None:
        """Make the lease run out `lease` seconds from now. The default is the `lease` given to `db.lock`.

        A lease that is renewed needs this only before a long pause of its client, and is never shortened by it.

        Raises:
            StaleLease: you do not hold the lock, or its lease has expired.
        """
        lease_s = self._lease_s if lease is None else seconds("lease", lease, above_zero=True)
        held = self._lease_by_token.get(self.token)
        if held is None or not await self._run_flow(held.extend(lease_s, read_clock_with_sleep()), None):
            raise self._lost()

    def _forget_parent(self) -> None:
        """Drop what the parent holds. This is the first use of the object after a fork."""
        self._was_held_at_fork |= bool(self._token_by_holder)
        self._token_by_holder, self._lease_by_token, self._releasing = {}, {}, {}
        self._has_lost_holder, self._id, self._pid = False, object(), os.getpid()

    def _token_of_caller(self) -> int:
        """Return the token that a call is about: that of its task, of its context, or the only one. 0 if unclear."""
        if self._pid != os.getpid():
            self._forget_parent()
        token_by_holder = self._token_by_holder.copy()
        tokens = list(token_by_holder.values())
        own = self._token_of_context(tokens)
        with suppress(RuntimeError):  # a helper of asyncio's `to_thread` has only the context
            own = token_by_holder.get(asyncio.current_task()) or own
        if own is not None and (not own or own in tokens):
            return own
        if len(tokens) > 1:
            tokens = [token for token in tokens if time.monotonic() < self._releasing.get(token, math.inf)]
        return tokens[0] if len(tokens) == 1 and not self._has_lost_holder else 0

    def _token_of_context(self, held: list[int]) -> int | None:
        """Return the token of this context's latest attempt, or 0; None without one. A holder's failure is skipped."""
        attempts = [attempt for attempt in reversed(_ATTEMPTS.get()) if attempt.lock is self._id]
        if not attempts:
            return None
        latest = attempts[0]
        return next((one.token for one in attempts if one.caller == latest.caller and one.token in held), latest.token)

    def _lost(self) -> StaleLease:
        text = f"lock {quoted(self.name)}: its lease has expired, and others may hold it; use a longer lease"
        return with_key(StaleLease(text), self.name)
