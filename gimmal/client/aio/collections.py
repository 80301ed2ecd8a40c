"""The calls on hashes, sets, sorted sets and lists, for asyncio. Names, arguments and results are those of redis-py."""

from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar, overload

from gimmal.client.aio.keys import AsyncKeys
from gimmal.client.aio.pages import AsyncPages, Page
from gimmal.client.calls.commands import Key
from gimmal.client.calls.numbers import Duration
from gimmal.client.collections import lists, reads, writes
from gimmal.client.collections.follow import Follower, LogEntry
from gimmal.client.collections.lists import End, Side
from gimmal.client.collections.parts import atomic_parts_of
from gimmal.client.collections.reads import KeyType
from gimmal.client.collections.searches import Search
from gimmal.client.collections.shared_waits import AsyncSharedWaits
from gimmal.client.pops import list_pops
from gimmal.client.pops.score_pops import zpop
from gimmal.client.transactions.large_writes import write_together
from gimmal.client.values.typed import ANY, Default, TypeForm, Value
from gimmal.store.collection import HASH, LIST, SET, SORTED_SET, score_of
from gimmal.types import Command
from gimmal.version import OLDEST_LEVEL
from gimmal.wire.codec import unpack_value

T = TypeVar("T")
Members = set[Any]  # in the class, `set` is a method


class AsyncCollections(AsyncKeys):
    """The part of an `AsyncClient` with the calls on hashes, sets, sorted sets and lists.

    As in Redis, each collection is stored under one key. A missing key counts as an empty collection, and removing the
    last member deletes the key. A call on a key that contains another kind of data raises `WrongType`.

    Members and fields have the type of their key, str or bytes, and are up to 8 MiB long. Adding one of the other type
    raises `TypeError`. Reading one that is not UTF-8 raises `InvalidArgument`, unless the key is given as bytes.

    Hash values and list items can be anything that `set` accepts, and the calls that return them take a `type`, as
    `get` does. Two list items are equal if they are stored as the same bytes. So 1 is not equal to 1.0, and the order
    of a dict matters. Which fields of a model are set does not. An item that you have read is equal to the stored one.
    Below feature level 10, or with more than 10,000 entries, a search for a dict or model prefers items with the same
    fields set. If it finds too few, the client reads the list, and the call is not atomic.

    A write is atomic, and can name 1 to 32,768 members. Its `ttl` is in seconds, and concerns the whole key: one
    without an expiry gets this one, with all its members. An earlier expiry is extended, except by an increment.

    A read of a whole collection or of a range returns a consistent snapshot. For up to 100,000 members, this works
    however busy the writers are. A larger read raises `Conflict` if the key keeps changing. In that case, use
    `hscan_iter`, `sscan_iter` or `zscan_iter`.

    Reading or removing a range of over 1,000 members or 4 MiB takes several requests, and `timeout` covers all of them.
    Without a `timeout`, such a call continues for as long as the nodes reply.
    """

    _shared_waits: AsyncSharedWaits

    async def _write_members(self, command: Command, timeout: Duration | None) -> int:
        parts = atomic_parts_of(command)
        if len(parts) > 1:
            return await self._run_flow(write_together(self._commands, parts), timeout)
        count: int = await self._run(self._commands.one(command), timeout)
        return count

    def _scan_members(self, key: Key, kind: int, timeout: Duration | None, type: Any = ANY) -> AsyncIterator[Any]:
        scan = reads.Scan(self._commands, self._values.typed(type), key, kind)

        async def fetch() -> Page[Any]:
            return scan.take(await self._run(scan.next_call(), timeout)) if scan.is_open else None

        return AsyncPages(fetch)

    async def _pop(self, key: Key, count: int | None, type: Any, timeout: Duration | None, *, is_right: bool) -> Any:
        decode = list_pops.decoder(self._values.typed(type))
        flow = list_pops.pop(self._commands, decode, key, count=list_pops.count_of(count), is_right=is_right)
        return list_pops.result_of(await self._run_pages(flow, timeout), count)

    async def _pop_when_ready(
        self, keys: Key | Iterable[Key], timeout: Duration | None, type: Any, *, is_right: bool
    ) -> tuple[Any, Any] | None:
        attempt = partial(
            list_pops.pop, self._commands, list_pops.decoder(self._values.typed(type)), count=1, is_right=is_right
        )
        flow = list_pops.when_ready(self._commands, list_pops.names_of(keys), attempt, list_pops.wait_s_of(timeout))
        found = await self._run_pages(flow, None)
        return None if found is None else (found[0], found[1][0])

    async def type(self, key: Key, *, timeout: Duration | None = None) -> KeyType:
        """Return what a key contains, with Redis's names: "hash", "set", "zset", "list", "string" or "none".

        Every plain value counts as a "string", even a number or a dict. The result is "unknown" for a kind of key that
        only a later release of gimmal has.
        """
        return reads.type_name(await self._run(reads.kind_of(self._commands, key), timeout))

    # -- hashes -----------------------------------------------------------------------------------------------

    async def hset(
        self,
        key: Key,
        field: Key | None = None,
        value: Any = writes.NO_VALUE,
        mapping: Mapping[Any, Any] | None = None,
        *,
        nx: bool = False,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Set one field of a hash, or all the fields in `mapping`. Return the number of fields that were added.

        A value can be anything that `set` accepts. With `nx=True`, existing fields keep their values. The call is
        atomic, and takes up to 32,768 fields and 15 MiB.

        With `ttl`, the whole hash expires in so many seconds, **also if it had no expiry.** A later expiry stays.

        Raises:
            WrongType: the key contains something other than a hash.

        Example:
            ```python
            assert await db.hset("user:7", mapping={"name": "Ada", "visits": 1}, ttl=3600) == 2
            assert await db.hincrby("user:7", "visits") == 2
            assert await db.hgetall("user:7") == {"name": "Ada", "visits": 2}
            ```
        """
        command = writes.hset(self._values, key, field, value, mapping, nx=nx, ttl=ttl)
        return await self._write_members(command, timeout)

    @overload
    async def hget(self, key: Key, field: Key, default: Any = None, *, timeout: Duration | None = None) -> Any: ...

    @overload
    async def hget(
        self, key: Key, field: Key, default: Default = ..., *, type: TypeForm[Value], timeout: Duration | None = None
    ) -> Value | Default: ...

    async def hget(
        self, key: Key, field: Key, default: Any = None, *, type: Any = ANY, timeout: Duration | None = None
    ) -> Any:
        """Return the value of a field, or `default` if there is no such field."""
        decode = partial(reads.field_value, self._values.typed(type), key, field, default)
        return await self._run(reads.value_of(self._commands, key, HASH, field, decode), timeout)

    @overload
    async def hmget(
        self, key: Key, fields: Key | Iterable[Key], *more: Key, timeout: Duration | None = None
    ) -> list[Any]: ...

    @overload
    async def hmget(
        self, key: Key, fields: Key | Iterable[Key], *more: Key, type: TypeForm[Value], timeout: Duration | None = None
    ) -> list[Value | None]: ...

    async def hmget(
        self, key: Key, fields: Key | Iterable[Key], *more: Key, type: Any = ANY, timeout: Duration | None = None
    ) -> list[Any]:
        """Return the values of several fields in the given order, with None for a missing field.

        The read is atomic for up to 32,768 fields and 14 MiB.
        """
        return await self._run_pages(reads.hmget(self._commands, self._values.typed(type), key, fields, more), timeout)

    async def hgetall(
        self, key: Key, *, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> dict[Any, Value]:
        """Return a snapshot of a hash as a dict, sorted by field. Fields have the type of `key`."""
        return await self._run_pages(reads.hgetall(self._commands, self._values.typed(type), key), timeout)

    def hscan_iter(
        self, key: Key, *, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> AsyncIterator[tuple[Any, Value]]:
        """Iterate over the (field, value) pairs of a hash of any size, with the same guarantee as `sscan_iter`."""
        return self._scan_members(key, HASH, timeout, type)

    async def hdel(self, key: Key, *fields: Key, timeout: Duration | None = None) -> int:
        """Remove fields, and return how many existed. Removing the last field deletes the key."""
        return await self._write_members(writes.remove(key, HASH, fields), timeout)

    async def hexists(self, key: Key, field: Key, *, timeout: Duration | None = None) -> bool:
        """Return whether a hash has a field."""
        return await self._run(reads.value_of(self._commands, key, HASH, field, lambda data: data is not None), timeout)

    async def hlen(self, key: Key, *, timeout: Duration | None = None) -> int:
        """Return the number of fields of a hash."""
        return await self._run(reads.count(self._commands, key, HASH), timeout)

    async def hincrby(
        self, key: Key, field: Key, amount: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Add to the integer in a field, and return the result. A missing field counts as 0. `ttl` works as in `incr`.

        Raises:
            NotAnInteger: the field's value is not an integer.
            IntegerOverflow: the result does not fit into a signed 64-bit integer. The field keeps its value.
        """
        total = await self._run(self._commands.one(writes.hincrby(key, field, amount, ttl)), timeout)
        return int(unpack_value(total))

    # -- sets -------------------------------------------------------------------------------------------------

    async def sadd(self, key: Key, *members: Key, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Add members to a set, and return how many were new. `ttl` is for the whole set, as in `hset`.

        A member has the type of `key`, str or bytes, and is up to 8 MiB long.

        Raises:
            WrongType: the key contains something other than a set.

        Example:
            ```python
            assert await db.sadd("tags", "red", "green", "red") == 2
            assert await db.smembers("tags") == {"red", "green"}
            ```
        """
        return await self._write_members(writes.sadd(key, members, ttl), timeout)

    async def srem(self, key: Key, *members: Key, timeout: Duration | None = None) -> int:
        """Remove members of a set, and return how many existed."""
        return await self._write_members(writes.remove(key, SET, members), timeout)

    async def sismember(self, key: Key, member: Key, *, timeout: Duration | None = None) -> bool:
        """Return whether `member` is in a set."""
        call = reads.value_of(self._commands, key, SET, member, lambda data: data is not None)
        return await self._run(call, timeout)

    async def smismember(
        self, key: Key, members: Key | Iterable[Key], *more: Key, timeout: Duration | None = None
    ) -> list[bool]:
        """Return for each of several members whether it is in a set, in the given order.

        The read is atomic for up to 32,768 members.
        """
        return await self._run_pages(reads.smismember(self._commands, key, members, more), timeout)

    async def smembers(self, key: Key, *, timeout: Duration | None = None) -> Members:
        """Return a snapshot of a set. Its members have the type of `key`."""
        return await self._run_pages(reads.smembers(self._commands, key), timeout)

    def sscan_iter(self, key: Key, *, timeout: Duration | None = None) -> AsyncIterator[Any]:
        """Iterate over the members of a set of any size, sorted by their bytes.

        A member that exists during the whole iteration is returned exactly once. One that is added or removed meanwhile
        is returned once or not at all. Members are fetched in pages, and `timeout` applies to each page.

        Example:
            ```python
            await db.sadd("tags", "red", "green")
            assert [tag async for tag in db.sscan_iter("tags")] == ["green", "red"]
            ```
        """
        return self._scan_members(key, SET, timeout)

    async def scard(self, key: Key, *, timeout: Duration | None = None) -> int:
        """Return the number of members of a set."""
        return await self._run(reads.count(self._commands, key, SET), timeout)

    # -- sorted sets ------------------------------------------------------------------------------------------

    async def zadd(
        self,
        key: Key,
        mapping: Mapping[Any, float],
        *,
        nx: bool = False,
        xx: bool = False,
        ch: bool = False,
        gt: bool = False,
        lt: bool = False,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Set the scores of members of a sorted set, and return the number of new members.

        A score is a float, and may be infinite, but not NaN. Members with the same score are sorted by their bytes.

        Args:
            key: the key of the sorted set.
            mapping: the score of each member.
            nx: only add new members.
            xx: only change existing members.
            ch: also count the members whose scores have changed.
            gt: change a score only to a greater one.
            lt: change a score only to a lower one.
            ttl: seconds after which the key expires, unless it already expires later.
            timeout: seconds to wait for the reply.

        Raises:
            WrongType: the key contains something other than a sorted set.

        Example:
            ```python
            await db.zadd("board", {"ada": 5, "bob": 7, "eve": 1})
            assert await db.zincrby("board", 4, "ada") == 9.0
            assert await db.zrange("board", 0, 1, desc=True, withscores=True) == [("ada", 9.0), ("bob", 7.0)]
            ```
        """
        command = writes.zadd(key, mapping, ttl, writes.zadd_flags(nx=nx, xx=xx, gt=gt, lt=lt, ch=ch))
        return await self._write_members(command, timeout)

    async def zincrby(
        self, key: Key, amount: float, member: Key, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> float:
        """Add to a member's score, and return the result. A missing member counts as 0. `ttl` works as in `incr`.

        Raises:
            InvalidArgument: the result would be NaN, which happens if you add positive and negative infinity.
        """
        return score_of(await self._run(self._commands.one(writes.zincrby(key, amount, member, ttl)), timeout))

    async def zrem(self, key: Key, *members: Key, timeout: Duration | None = None) -> int:
        """Remove members of a sorted set, and return how many existed."""
        return await self._write_members(writes.remove(key, SORTED_SET, members), timeout)

    async def zpopmin(
        self, key: Key, count: int | None = None, *, timeout: Duration | None = None
    ) -> list[tuple[Any, float]]:
        """Remove the member with the lowest score, or up to `count` of them. Return a list of (member, score) pairs.

        The call is atomic, so each member goes to only one caller. It takes two requests, removes at most 1,000 members
        and 4 MiB, and needs both the `read` and the `write` permission.

        Raises:
            OperationTimeout: with `maybe_applied`, the members may have been removed. The same is true if the call is
                interrupted. If you cannot afford that, use a queue with priorities or delays.

        Example:
            ```python
            await db.zadd("due", {"wash": 2, "shop": 1, "cook": 3})
            assert await db.zpopmin("due") == [("shop", 1.0)]
            assert await db.zpopmax("due", 5) == [("cook", 3.0), ("wash", 2.0)]
            ```
        """
        return await self._run_flow(zpop(self._commands, key, count, desc=False), timeout)

    async def zpopmax(
        self, key: Key, count: int | None = None, *, timeout: Duration | None = None
    ) -> list[tuple[Any, float]]:
        """Remove the member with the highest score, or up to `count` of them. It works like `zpopmin`."""
        return await self._run_flow(zpop(self._commands, key, count, desc=True), timeout)

    async def zscore(self, key: Key, member: Key, *, timeout: Duration | None = None) -> float | None:
        """Return the score of a member, or None if there is no such member."""
        call = reads.value_of(self._commands, key, SORTED_SET, member, lambda data: score_of(data) if data else None)
        return await self._run(call, timeout)

    async def zrank(self, key: Key, member: Key, *, desc: bool = False, timeout: Duration | None = None) -> int | None:
        """Return a member's rank, or None if it is missing. Rank 0 has the lowest score, or the highest with `desc`."""
        found = await self._run(reads.rank(self._commands, key, member, desc=desc), timeout)
        return None if found is None else found[0]

    async def zcard(self, key: Key, *, timeout: Duration | None = None) -> int:
        """Return the number of members of a sorted set."""
        return await self._run(reads.count(self._commands, key, SORTED_SET), timeout)

    async def zcount(self, key: Key, min: float, max: float, *, timeout: Duration | None = None) -> int:
        """Return the number of members with scores from `min` to `max`, inclusive."""
        return await self._run(reads.count(self._commands, key, SORTED_SET, reads.by_score(min, max)), timeout)

    async def zrange(
        self,
        key: Key,
        start: int,
        end: int,
        *,
        desc: bool = False,
        withscores: bool = False,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """Return a snapshot of the members with ranks from `start` to `end`, inclusive.

        Rank 0 has the lowest score, or the highest with `desc=True`, and rank -1 is the last. With `withscores=True`,
        each item is a (member, score) pair.
        """
        flow = reads.zrange(self._commands, key, reads.by_rank(start, end, desc=desc), withscores=withscores)
        return await self._run_pages(flow, timeout)

    async def zrangebyscore(
        self,
        key: Key,
        min: float,
        max: float,
        start: int | None = None,
        num: int | None = None,
        *,
        desc: bool = False,
        withscores: bool = False,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """Return a snapshot of the members with scores from `min` to `max`, inclusive.

        To get one page, pass both `start` and `num`. The call then skips `start` members and returns at most `num`, or
        all the rest if `num` is negative. With `desc=True`, the highest score comes first, but `min` is still the lower
        bound. `withscores` works as in `zrange`.

        Example:
            ```python
            await db.zadd("board", {"ada": 9, "bob": 7, "eve": 1})
            assert await db.zrangebyscore("board", 5, float("inf")) == ["bob", "ada"]
            assert await db.zrangebyscore("board", 0, 10, start=0, num=1, desc=True) == ["ada"]
            ```
        """
        member_range = reads.by_score(min, max, start, num, desc=desc)
        return await self._run_pages(reads.zrange(self._commands, key, member_range, withscores=withscores), timeout)

    def zscan_iter(self, key: Key, *, timeout: Duration | None = None) -> AsyncIterator[tuple[Any, float]]:
        """Iterate over the (member, score) pairs of a sorted set of any size, sorted by the members' bytes.

        The guarantee is the same as for `sscan_iter`, even for a member whose score changes meanwhile.
        """
        return self._scan_members(key, SORTED_SET, timeout)

    async def zremrangebyscore(self, key: Key, min: float, max: float, *, timeout: Duration | None = None) -> int:
        """Remove the members with scores from `min` to `max`, inclusive, and return their number.

        The call is atomic for up to 1,000 members and 32 MiB. With more, an error can leave some of them removed.
        """
        return await self._run_pages(reads.remove_range(self._commands, key, reads.by_score(min, max)), timeout)

    async def zremrangebyrank(self, key: Key, min: int, max: int, *, timeout: Duration | None = None) -> int:
        """Remove the members with ranks from `min` to `max`, inclusive. It works like `zremrangebyscore`."""
        member_range = reads.by_rank(min, max, names=("min", "max"))
        return await self._run_pages(reads.remove_range(self._commands, key, member_range), timeout)

    # -- lists ------------------------------------------------------------------------------------------------

    async def rpush(
        self,
        key: Key,
        *items: Any,
        xx: bool = False,
        offset: int | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Append items at the right end of a list, and return its new length.

        An item can be anything that `set` accepts, and one call takes up to 32,768 items and 15 MiB. With `xx=True`, a
        missing list is not created, and the result is 0. `ttl` works as in `hset`.

        With `offset`, a writer that runs twice adds each item once. It is the number of items that were appended before
        the first one, including those that are removed by now. The list skips the items that it has had already, and
        the result is 0 if that leaves none.

        Raises:
            WrongType: the key contains something other than a list.
            InvalidArgument: the `offset` would leave a gap, for example because the list has expired.

        Example:
            ```python
            assert await db.rpush("steps", "wash", "dry", {"fold": 3}) == 3
            assert await db.lpop("steps") == "wash"
            assert await db.lrange("steps", 0, -1) == ["dry", {"fold": 3}]
            ```
        """
        command = lists.push(self._values, key, items, is_right=True, xx=xx, ttl=ttl)
        return await self._write_members(command if offset is None else lists.at_offset(command, offset), timeout)

    def follow(
        self, key: Key, *, after: str | None = None, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> AsyncIterator[LogEntry[Value]]:
        """Follow a list as a log: iterate over its items, and then wait for each one that `rpush` appends.

        Each is a `LogEntry` with an id and the value, and arrives once and in order, even across a failover. The
        iteration begins behind the entry whose id is `after`. With None or "", it begins at the oldest item, and the
        list need not exist yet.

        After `timeout` seconds from this call, the iteration ends as soon as it has caught up. With None it never does.
        Until then, the client keeps retrying while the cluster is unavailable.

        Raises:
            EntriesRemoved: the next entries were removed, or the list has expired or was deleted.
            InvalidArgument: the list has an item that was added at its left end, for example by `lpush`.
            WrongType: the key contains something other than a list.
            Unavailable: the list could not be read when the time was up. `OperationTimeout` means the same here.

        Example:
            ```python
            await db.rpush("answer", "Hel", "lo", offset=0, ttl=3600)
            first = await anext(db.follow("answer"))
            assert [entry.value async for entry in db.follow("answer", after=first.id, timeout=0)] == ["lo"]
            ```
        """
        follower = Follower(self._commands, self._values.typed(type), key, after, timeout)

        async def ask() -> Any:
            return await self._run_flow(follower.next_page(), None, extra_s=follower.left_s)

        async def fetch() -> Page[LogEntry[Value]]:
            page = await self._shared_waits.next_page(follower, ask)
            return None if page is None else follower.take(page)

        return AsyncPages(fetch)

    async def lpush(
        self, key: Key, *items: Any, xx: bool = False, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Add items at the left end, one by one, so that the last argument ends up first. It works like `rpush`."""
        return await self._write_members(lists.push(self._values, key, items, is_right=False, xx=xx, ttl=ttl), timeout)

    @overload
    async def lpop(self, key: Key, count: int | None = None, *, timeout: Duration | None = None) -> Any: ...

    @overload
    async def lpop(
        self, key: Key, count: None = None, *, type: TypeForm[Value], timeout: Duration | None = None
    ) -> Value | None: ...

    @overload
    async def lpop(
        self, key: Key, count: int, *, type: TypeForm[Value], timeout: Duration | None = None
    ) -> list[Value] | None: ...

    async def lpop(
        self, key: Key, count: int | None = None, *, type: Any = ANY, timeout: Duration | None = None
    ) -> Any:
        """Remove and return the first item of a list, or None if it is empty. With `count`, return a list of items.

        Each item goes to only one caller. Up to 1,000 items and 4 MiB are removed atomically. The client needs both the
        `read` and the `write` permission.

        If the call is interrupted, or cannot decode an item (for example with `TypeMismatch`), it waits for the reply
        and pushes the items back. Other clients may have popped later items in the meantime. Only a damaged item,
        which no client can decode, stays removed: the call raises `RemoteProtocolError` for it once.

        Raises:
            OperationTimeout: with `maybe_applied`, the items may have been removed. The client keeps asking for the
                reply for a minute, and then pushes them back. They are lost if that fails or the process exits. If you
                cannot afford that, use `lmove` or a queue.
        """
        return await self._pop(key, count, type, timeout, is_right=False)

    @overload
    async def rpop(self, key: Key, count: int | None = None, *, timeout: Duration | None = None) -> Any: ...

    @overload
    async def rpop(
        self, key: Key, count: None = None, *, type: TypeForm[Value], timeout: Duration | None = None
    ) -> Value | None: ...

    @overload
    async def rpop(
        self, key: Key, count: int, *, type: TypeForm[Value], timeout: Duration | None = None
    ) -> list[Value] | None: ...

    async def rpop(
        self, key: Key, count: int | None = None, *, type: Any = ANY, timeout: Duration | None = None
    ) -> Any:
        """Remove and return the last item of a list, or up to `count` items from the right. It works like `lpop`."""
        return await self._pop(key, count, type, timeout, is_right=True)

    async def blpop(
        self, keys: Key | Iterable[Key], timeout: Duration | None = None, *, type: TypeForm[Value] = ANY
    ) -> tuple[Any, Value] | None:
        """Wait until one of the lists has an item, pop its first item as `lpop` does, and return (key, item).

        You can pass up to 1,000 keys, and earlier keys are tried first. If several callers are waiting, a new item
        wakes the one that has waited longest, but a caller that has only just arrived can be faster.

        The result is None after `timeout` seconds. To wait for ever, pass None: unlike in Redis, 0 is refused. The
        client keeps retrying while the cluster is unavailable. A pop that has begun when the time is up is still
        completed, and each of its steps can take as long as the client's own timeout.

        Example:
            ```python
            await db.rpush("later", "sweep")
            assert await db.blpop(["urgent", "later"], timeout=5) == ("later", "sweep")
            assert await db.blpop("later", timeout=0.01) is None
            ```
        """
        return await self._pop_when_ready(keys, timeout, type, is_right=False)

    async def brpop(
        self, keys: Key | Iterable[Key], timeout: Duration | None = None, *, type: TypeForm[Value] = ANY
    ) -> tuple[Any, Value] | None:
        """Wait until one of the lists has an item, and pop its last item. It works like `blpop`."""
        return await self._pop_when_ready(keys, timeout, type, is_right=True)

    @overload
    async def lmove(
        self, source: Key, destination: Key, src: End = "LEFT", dest: End = "RIGHT", *, timeout: Duration | None = None
    ) -> Any: ...

    @overload
    async def lmove(
        self,
        source: Key,
        destination: Key,
        src: End = "LEFT",
        dest: End = "RIGHT",
        *,
        type: TypeForm[Value],
        timeout: Duration | None = None,
    ) -> Value | None: ...

    async def lmove(
        self,
        source: Key,
        destination: Key,
        src: End = "LEFT",
        dest: End = "RIGHT",
        *,
        type: Any = ANY,
        timeout: Duration | None = None,
    ) -> Any:
        """Move one item from the list `source` to the list `destination` and return it, or None if there is none.

        `src` and `dest` choose the end of each list, "LEFT" or "RIGHT". The two keys can be the same. The client needs
        the `read` and the `write` permission for both.

        The move is atomic: after any error, the item is in exactly one of the lists. It is fastest if both keys have
        the same `{tag}`, because it is then a single write. Otherwise it takes a read and a transaction, and callers
        that use the same list have to take turns. An item that is not of your `type` is moved all the same, and then
        the call raises `TypeMismatch`.

        Example:
            ```python
            await db.rpush("{jobs}:waiting", "wash")
            job = await db.lmove("{jobs}:waiting", "{jobs}:started")
            assert await db.lrem("{jobs}:started", 1, job) == 1
            ```
        """
        attempt = list_pops.mover(self._commands, list_pops.decoder(self._values.typed(type)), destination, src, dest)
        return list_pops.result_of(await self._run_pages(attempt(source), timeout), None)

    @overload
    async def blmove(
        self, source: Key, destination: Key, timeout: Duration | None = None, src: End = "LEFT", dest: End = "RIGHT"
    ) -> Any: ...

    @overload
    async def blmove(
        self,
        source: Key,
        destination: Key,
        timeout: Duration | None = None,
        src: End = "LEFT",
        dest: End = "RIGHT",
        *,
        type: TypeForm[Value],
    ) -> Value | None: ...

    async def blmove(
        self,
        source: Key,
        destination: Key,
        timeout: Duration | None = None,
        src: End = "LEFT",
        dest: End = "RIGHT",
        *,
        type: Any = ANY,
    ) -> Any:
        """Wait for an item as `blpop` does, and move it as `lmove` does. Return it, or None after `timeout` seconds."""
        attempt = list_pops.mover(self._commands, list_pops.decoder(self._values.typed(type)), destination, src, dest)
        found = await self._run_pages(
            list_pops.when_ready(self._commands, [source], attempt, list_pops.wait_s_of(timeout)), None
        )
        return None if found is None else found[1][0]

    async def llen(self, key: Key, *, timeout: Duration | None = None) -> int:
        """Return the number of items of a list."""
        return await self._run(reads.count(self._commands, key, LIST), timeout)

    async def lrange(
        self, key: Key, start: int, end: int, *, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> list[Value]:
        """Return a snapshot of the items with indexes from `start` to `end`, inclusive.

        Index 0 is the first item, and -1 the last.
        """
        flow = reads.lrange(self._commands, self._values.typed(type), key, reads.by_rank(start, end))
        return await self._run_pages(flow, timeout)

    @overload
    async def lindex(self, key: Key, index: int, default: Any = None, *, timeout: Duration | None = None) -> Any: ...

    @overload
    async def lindex(
        self, key: Key, index: int, default: Default = ..., *, type: TypeForm[Value], timeout: Duration | None = None
    ) -> Value | Default: ...

    async def lindex(
        self, key: Key, index: int, default: Any = None, *, type: Any = ANY, timeout: Duration | None = None
    ) -> Any:
        """Return the item at an index, or `default` if there is none."""
        return await self._run(lists.lindex(self._commands, self._values.typed(type), key, index, default), timeout)

    def _feature_level(self, timeout: Duration | None) -> int:
        table = self._current_core(timeout).table
        return OLDEST_LEVEL if table is None else table.level

    def _search(self, key: Key, item: Any, timeout: Duration | None) -> Search:
        return Search(self._commands, self._values, key, item, partial(self._feature_level, timeout))

    async def lpos(
        self,
        key: Key,
        item: Any,
        rank: int | None = None,
        count: int | None = None,
        maxlen: int | None = None,
        *,
        timeout: Duration | None = None,
    ) -> Any:
        """Return the index of the first item that equals `item`, or None. With `count`, return a list of indexes.

        Args:
            key: the key of the list.
            item: what to search for.
            rank: which match to start with: 2 skips the first one. A negative rank searches from the right end.
            count: the maximum number of indexes to return, or 0 for all. Up to 1,000 are read atomically.
            maxlen: the maximum number of items to search, or 0 for all.
            timeout: how long to wait for the replies, in seconds.
        """
        flow = self._search(key, item, timeout).lpos(rank=rank, count=count, maxlen=maxlen)
        return await self._run_pages(flow, timeout)

    async def lset(self, key: Key, index: int, item: Any, *, timeout: Duration | None = None) -> bool:
        """Replace the item at an index, and return True.

        Raises:
            InvalidArgument: the list has no such index.
        """
        await self._run(self._commands.one(lists.lset(self._values, key, index, item)), timeout)
        return True

    async def linsert(self, key: Key, where: Side, pivot: Any, item: Any, *, timeout: Duration | None = None) -> int:
        """Insert an item "BEFORE" or "AFTER" the first item that equals `pivot`.

        Return the new length of the list, -1 if `pivot` is not in it, or 0 if there is no such key.

        Raises:
            TooLarge: there is no position left at this place. This takes millions of insertions in a row, each between
                the two previous ones.
        """
        search = self._search(key, pivot, timeout)
        return await self._run_pages(search.insert(search.insertion(where, item)), timeout)

    async def lrem(self, key: Key, count: int, item: Any, *, timeout: Duration | None = None) -> int:
        """Remove the first `count` items that equal `item`, and return how many were removed.

        A negative `count` removes the last ones, and 0 removes all. The call is atomic for up to 2,000 items, where
        every 8 KiB of data count as one more item. With more, an error can leave some of them removed.
        """
        search = self._search(key, item, timeout)
        return await self._run_pages(search.remove(search.removal(count)), timeout)

    async def ltrim(self, key: Key, start: int, end: int, *, timeout: Duration | None = None) -> bool:
        """Keep only the items with indexes from `start` to `end`, inclusive, and return True.

        The call is atomic within the same limit as `lrem`.

        Example:
            ```python
            await db.lpush("latest", "a", "b", "c")
            await db.ltrim("latest", 0, 1)
            assert await db.lrange("latest", 0, -1) == ["c", "b"]
            ```
        """
        await self._run_pages(lists.trim_all(self._commands, lists.ltrim(key, start, end)), timeout)
        return True
