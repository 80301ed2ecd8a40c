"""Reads the keys of one Redis server, a few megabytes at a time.

It only reads, and runs no script. `MEMORY USAGE` estimates which keys fit into a batch, and which are read in pages.
Where a server lacks that command, the lengths of the keys do. If a reply turns out to be too large, the request is
repeated for less.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from time import time
from typing import Any, Final, NamedTuple, TypeAlias

from gimmal.errors import TooLarge
from gimmal.transfer.from_redis.connection import REPLY_BYTES_MAX, Connection, Request, is_denied, unreadable
from gimmal.wire import limits

_NAMES_AT_ONCE: Final = 2_000
_BATCH_BYTES: Final = 2 * 1024 * 1024
_PAGE_BYTES: Final = 256 * 1024
_PAGE_MAX: Final = 1_000
_MEMBER_BYTES: Final = 128
"""The size that a member is taken to have if Redis does not estimate it."""
_DATABASES_MAX: Final = 1_024
"""A proxy may accept any SELECT."""
_GROUPS_BYTES_MAX: Final = 4 * REPLY_BYTES_MAX
"""Redis has no pages for the consumers of a stream. This is enough for some 200,000."""

_WHOLE: Final[dict[bytes, Callable[[bytes], Request]]] = {
    # One byte more than a value can have is enough to refuse it.
    b"string": lambda name: (b"GETRANGE", name, 0, limits.VALUE_BYTES_MAX),
    b"hash": lambda name: (b"HGETALL", name),
    b"set": lambda name: (b"SMEMBERS", name),
    b"zset": lambda name: (b"ZRANGE", name, 0, -1, b"WITHSCORES"),
    b"list": lambda name: (b"LRANGE", name, 0, -1),
    b"stream": lambda name: (b"XINFO", b"STREAM", name, b"FULL", b"COUNT", 0),
}
_LENGTH: Final = {
    b"string": b"STRLEN",
    b"hash": b"HLEN",
    b"set": b"SCARD",
    b"zset": b"ZCARD",
    b"list": b"LLEN",
    b"stream": b"XLEN",
}

Keyspace: TypeAlias = dict[int, dict[str, str]]
"""The figures of each database that has keys, with the names that INFO gives them."""


class RedisKey(NamedTuple):
    """A key as Redis has it. `contents` is the reply to a read of all of it, or None if it needs `Server.pages`."""

    name: bytes
    type: bytes
    expires_at: float | None
    size_bytes: int
    contents: Any = None


class _PageSize:
    """How many members the next page asks for. It follows the sizes of the replies."""

    def __init__(self, count: int, count_max: int) -> None:
        self.count = max(1, min(count, count_max))
        self._count_max = count_max

    def adapt(self, reply_bytes: int) -> None:
        self.count = max(1, min(self.count * _PAGE_BYTES // max(1, reply_bytes), 2 * self.count, self._count_max))


class Server:
    """One database of one Redis server. It is for one thread at a time."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._connection = Connection(options)
        self._has_memory_usage = True
        self.address = self._connection.address

    def with_options(self, **options: Any) -> "Server":
        """Return a further connection: to another `db`, or to another `host` and `port`."""
        return Server(self._options | options)

    def close(self) -> None:
        self._connection.close()

    def replies(
        self, requests: Sequence[Request], keys: Sequence[RedisKey] = (), bytes_max: int = REPLY_BYTES_MAX
    ) -> list[Any]:
        """Send a pipeline. If each request reads one of `keys`, a key that is gone or replaced gives None."""
        replies = self._connection.replies(requests, bytes_max)
        for index, reply in enumerate(replies):
            if isinstance(reply, Exception):
                if not keys or self.reply((b"TYPE", keys[index].name)) == keys[index].type:
                    raise unreadable(reply)
                replies[index] = None
        return replies

    def reply(self, request: Request, *key: RedisKey) -> Any:
        return self.replies([request], key)[0]

    def reply_if_served(self, request: Request) -> Any:
        """Return a reply, or None for a refusal. Managed services lack many commands of operators."""
        (reply,) = self._connection.replies([request])
        return None if isinstance(reply, Exception) else reply

    def info(self, section: bytes) -> dict[str, str]:
        return _fields(self.reply((b"INFO", section)))

    def figures(self, section: bytes, pattern: str) -> dict[str, dict[str, str]]:
        """Return the figures in each line of INFO whose name matches, by the group of the pattern.

        A server that lacks the section may refuse it, or reply with nothing or with other sections.
        """
        return {
            match[1]: dict(figure.split("=", 1) for figure in text.split(",") if "=" in figure)
            for name, text in _fields(self.reply_if_served((b"INFO", section)) or b"").items()
            if (match := re.fullmatch(pattern, name))
        }

    def keyspace(self) -> Keyspace:
        """Return the databases that INFO lists. Some servers list none, although they have keys."""
        return {int(number): figures for number, figures in self.figures(b"keyspace", "db([0-9]+)").items()}

    def counted_keyspace(self) -> Keyspace | None:
        """Ask each database for the number of its keys. Return None if Redis does not tell that for all."""
        found: Keyspace = {}
        with closing(self.with_options(db=0)) as server:
            for number in range(_DATABASES_MAX):
                select = [(b"SELECT", number)] if number else []
                *selected, count = server._connection.replies([*select, (b"DBSIZE",)])
                if selected and isinstance(selected[0], Exception):
                    return None if is_denied(selected[0]) else found
                if not isinstance(count, int):
                    return None
                if count:
                    found[number] = {"keys": str(count)}
        return None

    def names(self) -> Iterator[list[bytes]]:
        """Yield the names of all keys. One can repeat if keys are removed meanwhile."""
        return self._scan((b"SCAN",), _PageSize(_NAMES_AT_ONCE, _NAMES_AT_ONCE))

    def _scan(self, request: Request, size: _PageSize, *key: RedisKey) -> Iterator[list[bytes]]:
        cursor = b"0"
        while True:
            cursor, found = self._page(partial(_counted, *request, cursor, b"COUNT"), size, *key) or (b"0", [])
            if found:
                yield found
            if cursor == b"0":
                return

    def _page(self, request_for: Callable[[int], Request], size: _PageSize, *key: RedisKey) -> Any:
        """Return the reply to the request for a number of members. Raises TooLarge if even one is too much."""
        while True:
            try:
                (reply,) = self.replies([request_for(size.count)], key, _bytes_max(size.count, _PAGE_BYTES))
            except TooLarge:
                if size.count == 1:
                    raise
                size.adapt(REPLY_BYTES_MAX)
            else:
                size.adapt(self._connection.received_bytes)
                return reply

    def all_batches(self) -> Iterator[list[RedisKey]]:
        for names in self.names():
            yield from self.batches(names)

    def batches(self, names: list[bytes]) -> Iterator[list[RedisKey]]:
        """Yield those of the keys that still exist. One that has no `contents` is a batch of its own."""
        batch, batch_bytes = list[RedisKey](), 0
        for key in self._described(names):
            if key.type != b"string" and (key.type not in _WHOLE or key.size_bytes > _PAGE_BYTES):
                yield [key]
                continue
            batch.append(key)
            if (batch_bytes := batch_bytes + key.size_bytes) >= _BATCH_BYTES:
                yield from self._in_parts(batch)
                batch, batch_bytes = [], 0
        if batch:
            yield from self._in_parts(batch)

    def _described(self, names: list[bytes]) -> list[RedisKey]:
        """Return those of the keys that still exist, without their contents."""
        replies, now = self.replies([(command, name) for name in names for command in (b"TYPE", b"PTTL")]), time()
        keys = [
            RedisKey(name, kind, None if ttl_ms < 0 else now + ttl_ms / 1000, size_bytes)
            for name, kind, ttl_ms, size_bytes in zip(
                names, replies[::2], replies[1::2], self._memory_usages(names), strict=True
            )
            if kind != b"none" and ttl_ms != -2
        ]
        if unknown := [key for key in keys if not key.size_bytes and key.type in _LENGTH]:
            lengths = self.replies([(_LENGTH[key.type], key.name) for key in unknown], unknown)
            sizes = {
                key.name: _MEMBER_BYTES + (length or 0) * (1 if key.type == b"string" else _MEMBER_BYTES)
                for key, length in zip(unknown, lengths, strict=True)
            }
            return [key._replace(size_bytes=sizes.get(key.name, key.size_bytes)) for key in keys]
        return keys

    def _memory_usages(self, names: list[bytes]) -> list[int]:
        """Return Redis's estimate for each key, or 0 if it gives none."""
        if not self._has_memory_usage:
            return [0] * len(names)
        replies = self._connection.replies([(b"MEMORY", b"USAGE", name) for name in names])
        self._has_memory_usage = not any(isinstance(reply, Exception) for reply in replies)
        return [reply if isinstance(reply, int) else 0 for reply in replies]

    def _in_parts(self, keys: list[RedisKey]) -> Iterator[list[RedisKey]]:
        """Yield the keys with their contents, in as many parts as their true sizes need."""
        count, done = len(keys), 0
        while part := keys[done : done + count]:
            try:
                found = self._with_contents(part)
            except TooLarge:
                if len(part) > 1:
                    count = max(1, len(part) // 4)
                    continue
                found = part
            done += len(part)
            yield found

    def _with_contents(self, keys: list[RedisKey]) -> list[RedisKey]:
        bytes_max = _bytes_max(len(keys), sum([key.size_bytes for key in keys]))
        replies = self.replies([_WHOLE[key.type](key.name) for key in keys], keys, bytes_max)
        # GETRANGE takes a key that has expired since for an empty string.
        empty = [key.name for key, reply in zip(keys, replies, strict=True) if reply == b""]
        exist = self.replies([(b"EXISTS", name) for name in empty]) if empty else []
        kept_empty = {name for name, exists in zip(empty, exist, strict=True) if exists}
        return [
            RedisKey(*key[:-1], reply)
            for key, reply in zip(keys, replies, strict=True)
            if reply or key.name in kept_empty
        ]

    def has_keys(self, names: list[bytes]) -> list[bool | Exception]:
        """Return for each name whether it is a key, or the refusal. A primary refuses the names of the others."""
        replies = self._connection.replies([(b"EXISTS", name) for name in names])
        return [reply if isinstance(reply, Exception) else bool(reply) for reply in replies]

    def length(self, key: RedisKey) -> int:
        """Return the number of members, items or entries."""
        return self.reply((_LENGTH[key.type], key.name), key) or 0

    def pages(self, key: RedisKey) -> Iterator[list[Any]]:
        """Yield the `contents` of a collection in parts. Raises TooLarge for a member that gimmal cannot store."""
        size = _PageSize(self.length(key) * _PAGE_BYTES // key.size_bytes, _PAGE_MAX)
        if key.type == b"stream":
            yield from self._stream_pages(key, size)
        elif key.type == b"list":
            start = 0
            while page := self._page(partial(_items_from, key.name, start), size, key):
                yield page
                start += len(page)
        elif key.type == b"hash":
            yield from self._hash_pages(key, size)
        else:
            yield from self._scan((key.type[:1].upper() + b"SCAN", key.name), size, key)

    def _hash_pages(self, key: RedisKey, size: _PageSize) -> Iterator[list[Any]]:
        try:
            yield from self._scan((b"HSCAN", key.name), size, key)
        except TooLarge:  # the smallest page is a whole bucket of the hash table, which may have several large values
            fields, done = self.reply((b"HKEYS", key.name), key) or [], 0
            while done < len(fields) and (values := self._page(partial(_values_of, key.name, fields, done), size, key)):
                pairs = zip(fields[done : done + len(values)], values, strict=True)
                yield [part for field, value in pairs if value is not None for part in (field, value)]
                done += len(values)

    def _stream_pages(self, key: RedisKey, size: _PageSize) -> Iterator[list[Any]]:
        name = key.name
        (info,) = self.replies([(b"XINFO", b"STREAM", name, b"FULL", b"COUNT", 1)], [key], _GROUPS_BYTES_MAX)
        if not info:
            return
        yield info
        for entries in self._by_id(key, size, lambda start: (b"XRANGE", name, start, b"+", b"COUNT")):
            yield [b"entries", entries]
        for group in [as_dict(one)[b"name"] for one in as_dict(info)[b"groups"]]:
            for page in self._by_id(key, _PageSize(_PAGE_MAX, _PAGE_MAX), partial(_pending_from, name, group)):
                now_ms = int(time() * 1000)
                pending = [(entry_id, consumer, now_ms - idle_ms, tries) for entry_id, consumer, idle_ms, tries in page]
                yield [b"groups", [[b"name", group, b"pending", pending]]]

    def _by_id(self, key: RedisKey, size: _PageSize, request_from: Callable[[bytes], Request]) -> Iterator[list[Any]]:
        start = b"-"
        while page := self._page(partial(_counted, *request_from(start)), size, key):
            yield page
            start = b"(" + page[-1][0]


def lacking(servers: Sequence[Server], names: list[bytes]) -> list[bytes]:
    """Return those of the names that are keys on no server. Raises Unavailable if all refuse to tell."""
    found = []
    for name, *replies in zip(names, *[server.has_keys(names) for server in servers if names], strict=True):
        if all(isinstance(reply, Exception) for reply in replies):
            raise unreadable(replies[0])
        if True not in replies:
            found.append(name)
    return found


def _fields(info: bytes) -> dict[str, str]:
    return dict(line.split(":", 1) for line in info.decode(errors="replace").splitlines() if ":" in line)


def _bytes_max(count: int, expected_bytes: int) -> int:
    """Return the limit of a reply with this many keys or members. Only one alone needs room for the largest value."""
    return REPLY_BYTES_MAX if count == 1 else min(REPLY_BYTES_MAX, expected_bytes + _BATCH_BYTES)


def _counted(*request_and_count: bytes | int) -> Request:
    return request_and_count


def _items_from(name: bytes, start: int, count: int) -> Request:
    return b"LRANGE", name, start, start + count - 1


def _values_of(name: bytes, fields: list[bytes], start: int, count: int) -> Request:
    return b"HMGET", name, *fields[start : start + count]


def _pending_from(name: bytes, group: bytes, start: bytes) -> Request:
    return b"XPENDING", name, group, start, b"+"


def as_dict(reply: list[Any]) -> dict[bytes, Any]:
    """Return a reply in which names and values alternate."""
    return dict(zip(reply[::2], reply[1::2], strict=True))
