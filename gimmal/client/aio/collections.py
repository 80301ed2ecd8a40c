"""The calls on hashes, sets, sorted sets and lists, for asyncio. Names, arguments and results are those of redis-py."""

import math
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar, overload

from gimmal.client import pops
from gimmal.client.aio.keys import AsyncKeys
from gimmal.client.collections import lists, reads, writes
from gimmal.client.collections.lists import End, Side
from gimmal.client.collections.reads import KeyType
from gimmal.client.commands import Key
from gimmal.client.flows import Flow
from gimmal.client.numbers import Duration
from gimmal.client.typed import ANY, Default, TypeForm, Value
from gimmal.client.values import Values
from gimmal.store.collection import HASH, LIST, SET, SORTED_SET, score_of
from gimmal.types import Command
from gimmal.wire.codec import unpack_value

T = TypeVar("T")
Members = set[Any]  # in the class, `set` is a method


class AsyncCollections(AsyncKeys):
    """The part of an `AsyncClient` with the calls on hashes, sets, sorted sets and lists.

    Each collection is one key. Its members, and the fields of a hash, are str or bytes of up to 1,024 bytes. They are
    returned as str, or as bytes if they are not UTF-8. A missing key counts as an empty collection, and the removal of
    the last member deletes the key. A key that holds another kind of data raises `WrongType`.

    The items of a list are values, as those of a hash. Two items are equal if they are stored as the same bytes: 1 is
    not 1.0, and the order in a dict counts. Reads and pops take the `type` of these values, as `get` does.

    A write names 1 to 1,000 members and is atomic. Its `ttl`, in seconds, applies only if it creates the key.

    A read of a whole collection, or of a range, returns the members of one moment. Up to 100,000 members, writers do
    not disturb it. A larger read raises `Conflict` if the key keeps changing: use `hscan_iter`, `sscan_iter` or
    `zscan_iter` then.

    A read or a removal of more than 1,000 members, or of 4 MiB, takes several commands. `timeout` is for all of them.
    Without it, the call lasts as long as the nodes reply.
    """

    _values: Values

    async def _run_pages(self, flow: Flow[T], timeout: Duration | None) -> T:
        return await self._run_flow(flow, timeout, extra_s=math.inf if timeout is None else 0.0)

    async def _write_members(self, command: Command, timeout: Duration | None) -> int:
        count: int = await self._run(self._commands.one(command), timeout)
        return count

    async def _scan_members(self, key: Key, kind: int, timeout: Duration | None, type: Any = ANY) -> AsyncIterator[Any]:
        scan = reads.Scan(self._commands, self._values.typed(type), key, kind)
        while scan.is_open:
            for item in await self._run(scan.next_call(), timeout):
                yield item

    async def _pop(self, key: Key, count: int | None, type: Any, timeout: Duration | None, *, is_right: bool) -> Any:
        decode = pops.decoder(self._values.typed(type))
        flow = pops.pop(self._commands, decode, key, count=pops.count_of(count), is_right=is_right)
        return pops.result_of(await self._run_pages(flow, timeout), count)

    async def _pop_when_ready(
        self, keys: Key | Iterable[Key], timeout: Duration | None, type: Any, *, is_right: bool
    ) -> tuple[Any, Any] | None:
        attempt = partial(pops.pop, self._commands, pops.decoder(self._values.typed(type)), count=1, is_right=is_right)
        flow = pops.when_ready(self._commands, pops.names_of(keys), attempt, pops.wait_s_of(timeout))
        found = await self._run_pages(flow, None)
        return None if found is None else (found[0], found[1][0])

    async def type(self, key: Key, *, timeout: Duration | None = None) -> KeyType:
        """Return what a key holds, in the words of Redis: "hash", "set", "zset", "list", "string" or "none".

        Any value is a "string".
        """
        return reads.TYPES[await self._run(reads.kind_of(self._commands, key), timeout)]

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
        """Set a field of a hash, or the fields in `mapping`, and return the number of new fields.

        A value is what `set` accepts. With `nx`, existing fields keep their values. `ttl` is in seconds, and applies
        only if the call creates the key. One call sets at most 1,000 fields and 15 MiB, atomically.

        Raises:
            WrongType: The key holds no hash.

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
        """Return the values of fields, in their order; None for a missing one. Atomic up to 1,000 fields and 4 MiB."""
        return await self._run_pages(reads.hmget(self._commands, self._values.typed(type), key, fields, more), timeout)

    async def hgetall(
        self, key: Key, *, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> dict[Any, Value]:
        """Return all fields with their values, sorted by field, as they are at one moment.

        Fields are str, or bytes if they are not UTF-8.
        """
        return await self._run_pages(reads.hgetall(self._commands, self._values.typed(type), key), timeout)

    def hscan_iter(
        self, key: Key, *, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> AsyncIterator[tuple[Any, Value]]:
        """Iterate over (field, value) of a hash of any size, with the guarantee of `sscan_iter`."""
        return self._scan_members(key, HASH, timeout, type)

    async def hdel(self, key: Key, *fields: Key, timeout: Duration | None = None) -> int:
        """Remove up to 1,000 fields, and return how many existed. The removal of the last one deletes the key."""
        return await self._write_members(writes.remove(key, HASH, fields), timeout)

    async def hlen(self, key: Key, *, timeout: Duration | None = None) -> int:
        """Return the number of fields of a hash."""
        return await self._run(reads.count(self._commands, key, HASH), timeout)

    async def hincrby(
        self, key: Key, field: Key, amount: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Add to the integer in a field, and return it. A missing field counts as 0. `ttl` is as for `hset`.

        Raises:
            NotAnInteger: The field has another value.
            IntegerOverflow: The sum is outside signed 64 bits. The field keeps its value.
        """
        total = await self._run(self._commands.one(writes.hincrby(key, field, amount, ttl)), timeout)
        return int(unpack_value(total))

    # -- sets -------------------------------------------------------------------------------------------------

    async def sadd(self, key: Key, *members: Key, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """Add up to 1,000 members to a set, and return the number of new ones. `ttl` is as for `hset`.

        A member is str or bytes, and has at most 1,024 bytes.

        Raises:
            WrongType: The key holds no set.

        Example:
            ```python
            assert await db.sadd("tags", "red", "green", "red") == 2
            assert await db.smembers("tags") == {"red", "green"}
            ```
        """
        return await self._write_members(writes.sadd(key, members, ttl), timeout)

    async def srem(self, key: Key, *members: Key, timeout: Duration | None = None) -> int:
        """Remove up to 1,000 members of a set, and return how many existed."""
        return await self._write_members(writes.remove(key, SET, members), timeout)

    async def sismember(self, key: Key, member: Key, *, timeout: Duration | None = None) -> bool:
        """Return whether a set has a member."""
        call = reads.value_of(self._commands, key, SET, member, lambda data: data is not None)
        return await self._run(call, timeout)

    async def smembers(self, key: Key, *, timeout: Duration | None = None) -> Members:
        """Return the members that a set has at one moment: str, or bytes if they are not UTF-8."""
        return await self._run_pages(reads.smembers(self._commands, key), timeout)

    def sscan_iter(self, key: Key, *, timeout: Duration | None = None) -> AsyncIterator[Any]:
        """Iterate over the members of a set of any size, in the order of their bytes. `timeout` is for each page.

        A member that exists during the whole iteration is returned exactly once. One that is added or removed meanwhile
        is returned once or not at all.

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
        """Set the scores of up to 1,000 members of a sorted set, and return the number of new members.

        A score is a float, and may be infinite, but not NaN. Members with the same score are sorted by their bytes.

        Args:
            key: The key of the sorted set.
            mapping: The score of each member.
            nx: Only add new members.
            xx: Only change existing members.
            ch: Also count the members whose scores have changed.
            gt: Change a score only to a greater one.
            lt: Change a score only to a lower one.
            ttl: Seconds after which the key expires, if the call creates it.
            timeout: Seconds to wait for the reply.

        Raises:
            WrongType: The key holds no sorted set.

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
        """Add to the score of a member, and return it. A missing member counts as 0. `ttl` is as for `zadd`.

        Raises:
            InvalidArgument: The sum is not a number, as that of both infinities.
        """
        return score_of(await self._run(self._commands.one(writes.zincrby(key, amount, member, ttl)), timeout))

    async def zrem(self, key: Key, *members: Key, timeout: Duration | None = None) -> int:
        """Remove up to 1,000 members of a sorted set, and return how many existed."""
        return await self._write_members(writes.remove(key, SORTED_SET, members), timeout)

    async def zscore(self, key: Key, member: Key, *, timeout: Duration | None = None) -> float | None:
        """Return the score of a member, or None if there is no such member."""
        call = reads.value_of(self._commands, key, SORTED_SET, member, lambda data: score_of(data) if data else None)
        return await self._run(call, timeout)

    async def zrank(self, key: Key, member: Key, *, desc: bool = False, timeout: Duration | None = None) -> int | None:
        """Return the rank of a member, or None. Rank 0 has the lowest score, or the highest with `desc`."""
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
        """Return the members with ranks from `start` to `end`, inclusive, as they are at one moment.

        Rank 0 has the lowest score, or the highest with `desc`; rank -1 is the last. With `withscores`, each item is
        (member, score).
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
        """Return the members with scores from `min` to `max`, inclusive, as they are at one moment.

        `start` and `num` are given together: skip `start` members, and return at most `num`, or all if it is negative.
        With `desc`, the highest score comes first, and `min` is still the lower bound. `withscores` is as for `zrange`.

        Example:
            ```python
            await db.zadd("board", {"ada": 9, "bob": 7, "eve": 1})
            assert await db.zrangebyscore("board", 5, float("inf")) == ["bob", "ada"]
            assert await db.zrangebyscore("board", 0, 10, start=0, num=1, desc=True) == ["ada"]
            ```
        """
        window = reads.by_score(min, max, start, num, desc=desc)
        return await self._run_pages(reads.zrange(self._commands, key, window, withscores=withscores), timeout)

    def zscan_iter(self, key: Key, *, timeout: Duration | None = None) -> AsyncIterator[tuple[Any, float]]:
        """Iterate over (member, score) of a sorted set of any size, in the order of the members' bytes.

        It has the guarantee of `sscan_iter`, also for a member whose score changes.
        """
        return self._scan_members(key, SORTED_SET, timeout)

    async def zremrangebyscore(self, key: Key, min: float, max: float, *, timeout: Duration | None = None) -> int:
        """Remove the members with scores from `min` to `max`, inclusive, and return their number.

        Atomic up to 1,000 members. After an error, a part of the members may be removed.
        """
        return await self._run_pages(reads.remove_range(self._commands, key, reads.by_score(min, max)), timeout)

    async def zremrangebyrank(self, key: Key, min: int, max: int, *, timeout: Duration | None = None) -> int:
        """Remove the members with ranks from `min` to `max`, inclusive; otherwise as `zremrangebyscore`."""
        window = reads.by_rank(min, max, names=("min", "max"))
        return await self._run_pages(reads.remove_range(self._commands, key, window), timeout)

    # -- lists ------------------------------------------------------------------------------------------------

    async def rpush(
        self, key: Key, *items: Any, xx: bool = False, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Add up to 1,000 items and 15 MiB at the right end of a list, and return its new length.

        An item is what `set` accepts. With `xx`, a missing list is not created, and the result is 0. `ttl` is as for
        `hset`.

        Raises:
            WrongType: The key holds no list.

        Example:
            ```python
            assert await db.rpush("steps", "wash", "dry", {"fold": 3}) == 3
            assert await db.lpop("steps") == "wash"
            assert await db.lrange("steps", 0, -1) == ["dry", {"fold": 3}]
            ```
        """
        return await self._write_members(lists.push(self._values, key, items, is_right=True, xx=xx, ttl=ttl), timeout)

    async def lpush(
        self, key: Key, *items: Any, xx: bool = False, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Add items at the left end, one after the other, so that the last one is the first; otherwise as `rpush`."""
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
        """Remove the first item of a list, and return it. With `count`, return a list of up to so many.

        The result is None if the list is empty. Each item goes to one caller. Up to 1,000 items and 4 MiB are removed
        atomically. A pop needs the rights `read` and `write`.

        If the call is interrupted, it waits for the reply and pushes the items back. It also does so if it cannot read
        an item, as with `TypeMismatch`. Others may have popped later items meanwhile.

        Raises:
            OperationTimeout: With `maybe_applied`, the items may be removed, and then are lost. `lmove` and queues keep
                them.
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
        """Remove the last item of a list, or up to `count` from the right end inwards; otherwise as `lpop`."""
        return await self._pop(key, count, type, timeout, is_right=True)

    async def blpop(
        self, keys: Key | Iterable[Key], timeout: Duration | None = None, *, type: TypeForm[Value] = ANY
    ) -> tuple[Any, Value] | None:
        """Wait until one of up to 1,000 lists has an item, remove its first one, and return (key, item).

        Earlier keys come first. The result is None after `timeout` seconds (None: never; 0 is refused). Until then the
        client retries while the cluster is unavailable. A pop that is under way at that time is completed, and each of
        its steps may take the client's own timeout. Waiting callers are served in no fixed order. Otherwise as `lpop`.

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
        """Wait for an item, and remove the last one of its list; otherwise as `blpop`."""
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
        """Move the item at the end `src` of one list to the end `dest` of another, and return it; None without one.

        The move is atomic: after any error, the item is in exactly one of the lists. If both keys have the same
        `{tag}`, it is one write. Otherwise it is a read and a transaction, which callers on one list take in turns. The
        keys may be equal. A move needs the rights `read` and `write` for both.

        Example:
            ```python
            await db.rpush("{jobs}:waiting", "wash")
            job = await db.lmove("{jobs}:waiting", "{jobs}:started")
            assert await db.lrem("{jobs}:started", 1, job) == 1
            ```
        """
        attempt = pops.mover(self._commands, pops.decoder(self._values.typed(type)), destination, src, dest)
        return pops.result_of(await self._run_pages(attempt(source), timeout), None)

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
        attempt = pops.mover(self._commands, pops.decoder(self._values.typed(type)), destination, src, dest)
        found = await self._run_pages(pops.when_ready(self._commands, [source], attempt, pops.wait_s_of(timeout)), None)
        return None if found is None else found[1][0]

    async def llen(self, key: Key, *, timeout: Duration | None = None) -> int:
        """Return the number of items of a list."""
        return await self._run(reads.count(self._commands, key, LIST), timeout)

    async def lrange(
        self, key: Key, start: int, end: int, *, type: TypeForm[Value] = ANY, timeout: Duration | None = None
    ) -> list[Value]:
        """Return the items with indexes from `start` to `end`, inclusive, as they are at one moment.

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
        """Return the index of the first equal item, or None. With `count`, return a list of indexes.

        Args:
            key: The key of the list.
            item: What to search for.
            rank: Begin with this match: 2 skips the first one. A negative rank searches from the right end.
            count: Return so many indexes at most; 0 for all. Up to 1,000 are those of one moment.
            maxlen: Search only so many items; 0 for all.
            timeout: Seconds to wait for the replies.
        """
        flow = lists.lpos(self._commands, self._values, key, item, rank=rank, count=count, maxlen=maxlen)
        return await self._run_pages(flow, timeout)

    async def lset(self, key: Key, index: int, item: Any, *, timeout: Duration | None = None) -> bool:
        """Replace the item at an index, and return True.

        Raises:
            InvalidArgument: The list has no such index.
        """
        await self._run(self._commands.one(lists.lset(self._values, key, index, item)), timeout)
        return True

    async def linsert(self, key: Key, where: Side, pivot: Any, item: Any, *, timeout: Duration | None = None) -> int:
        """Add an item "BEFORE" or "AFTER" the first one that equals `pivot`.

        Return the new length; -1 if there is no such item, and 0 if there is no such key.

        Raises:
            TooLarge: About 4,000 insertions have alternated around this place, each between the two before it.
        """
        return await self._write_members(lists.linsert(self._values, key, where, pivot, item), timeout)

    async def lrem(self, key: Key, count: int, item: Any, *, timeout: Duration | None = None) -> int:
        """Remove the first `count` equal items, the last ones if it is negative, or all with 0. Return their number.

        Atomic up to 2,000 items; each 8 KiB count as a further one. After an error, a part of them may be removed.
        """
        command = lists.lrem(self._values, key, count, item)
        return await self._run_pages(lists.remove_all(self._commands, command), timeout)

    async def ltrim(self, key: Key, start: int, end: int, *, timeout: Duration | None = None) -> bool:
        """Keep only the items with indexes from `start` to `end`, inclusive, and return True. Atomic as `lrem` is.

        Example:
            ```python
            await db.lpush("latest", "a", "b", "c")
            await db.ltrim("latest", 0, 1)
            assert await db.lrange("latest", 0, -1) == ["c", "b"]
            ```
        """
        await self._run_pages(lists.trim_all(self._commands, lists.ltrim(key, start, end)), timeout)
        return True
