"""The numbered databases of Redis, and scans of their keys.

A database is a prefix of keys, which depends on its layout (`gimmal.gateway.layouts`). No key is in two databases.

    one partition    redis-db:1:{redis-db:1}NAME     the first hash tag of a key decides its partition
    spread           redis-db:1:NAME                 it has no braces, so hash tags keep their meaning
    shared           NAME                            only database 0; these are the keys of Python clients

A scan has a position in each partition, which does not fit into a cursor of 64 bits. So the gateway keeps it, for all
connections: a client with a pool continues on any of them. Cursors are random, so that other gateways refuse them.
"""

import asyncio
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import Any, Final

from gimmal.client.aio.client import AsyncClient
from gimmal.gateway.resp import ReplyError, shown
from gimmal.node.pubsub.patterns import Patterns
from gimmal.wire import limits

DATABASES: Final = 256
SCANS_MAX: Final = 128
PAGE_KEYS_MAX: Final = 1_000
_CURSOR_MAX: Final = 2**53 - 1  # exact in JavaScript
_RESERVED: Final = b"redis-db:"
_LAYOUT_KEY: Final = re.compile(rb"redis-db:(\d+):")


class Layout(StrEnum):
    """Where the keys of a database are. The values are stored in the cluster."""

    ONE_PARTITION = "one-partition"
    SPREAD = "spread"
    SHARED = "shared"


@dataclass(frozen=True)
class Database:
    """The keys that a connection uses after SELECT."""

    db: AsyncClient
    number: int = 0
    layout: Layout = Layout.ONE_PARTITION

    @property
    def layout_key(self) -> bytes:
        """The key with the layout. Each key of the database starts with it, so one permission covers them all."""
        return b"%b%d:" % (_RESERVED, self.number)

    @cached_property
    def prefix(self) -> bytes:
        """What the cluster has before the name of each key."""
        if self.layout is Layout.ONE_PARTITION:
            return b"%b{%b%d}" % (self.layout_key, _RESERVED, self.number)
        return self.layout_key if self.layout is Layout.SPREAD else b""

    def key_of(self, name: bytes) -> bytes:
        """Return the key in the cluster for a name that a client sends. Raises ReplyError."""
        if not name:
            raise ReplyError("ERR cannot use a key with an empty name")
        if self.name_of(key := self.prefix + name) is None:
            raise ReplyError(
                f"ERR cannot use the key '{shown(name)}' in database {self.number}: its start is reserved for other "
                "databases; use SELECT, or another name"
            )
        return key

    def name_of(self, key: bytes) -> bytes | None:
        """Return the name for a key of the cluster; None if it is not in this database."""
        name = key.removeprefix(self.prefix)
        reserved = b"{%b" % _RESERVED if self.prefix else _RESERVED
        return name if name and key.startswith(self.prefix) and not name.startswith(reserved) else None

    async def count(self) -> int:
        """Return the number of keys."""
        count = await self.db.count(self.prefix)
        if self.layout is Layout.SHARED:
            count -= await self.db.count(_RESERVED)
        elif self.layout is Layout.SPREAD:
            count -= await self.db.exists(self.layout_key)
        return max(0, count)  # keys can be added between the two calls

    async def is_empty(self) -> bool:
        """Return whether it has no key. Unlike `count`, this is also right while its layout changes."""
        async for key in self.db.scan(self.prefix):
            if self.name_of(key) is not None:
                return False
        return True

    async def clear(self) -> None:
        """Delete all keys."""
        if self.layout is Layout.ONE_PARTITION:
            await self.db.delete_prefix(self.prefix)
        else:  # the prefix also covers the key of the layout
            await _delete_where(self.db, self.prefix, lambda key: self.name_of(key) is not None)


def is_shared(key: bytes) -> bool:
    """Return whether a key is one of gimmal's own clients."""
    return not key.startswith(_RESERVED)


def number_of(key: bytes) -> int:
    """Return the number of the database of a key that `Database.key_of` has returned."""
    found = _LAYOUT_KEY.match(key)
    return 0 if found is None else int(found[1])


async def clear_all(first: Database) -> None:
    """Delete the keys of database 0, which is `first`, and of all others. Their layouts stay."""
    prefix = b"" if first.layout is Layout.SHARED else _RESERVED
    await _delete_where(first.db, prefix, lambda key: not _LAYOUT_KEY.fullmatch(key))


async def _delete_where(db: AsyncClient, prefix: bytes, is_deleted: Callable[[bytes], bool]) -> None:
    page: list[bytes] = []
    async for key in db.scan(prefix):
        if is_deleted(key):
            page.append(key)
        if len(page) == PAGE_KEYS_MAX:
            await db.delete_many(page)
            page = []
    await db.delete_many(page)


class Pattern:
    """A pattern of KEYS or MATCH. All names that match begin with `start`."""

    def __init__(self, text: bytes) -> None:
        if len(text) > limits.CHANNEL_BYTES_MAX:
            raise ReplyError(f"ERR cannot use the pattern: it exceeds {limits.CHANNEL_BYTES_MAX} bytes")
        self.start = re.split(rb"[*?\[\\]", text)[0]
        self._patterns = Patterns[bytes]()
        self._patterns.add(text, text)

    def matches(self, name: bytes) -> bool:
        """Return whether a name matches."""
        return bool(self._patterns.matching(name))


class Scan:
    """The names in a database that match a pattern. The nodes compare its literal start, and the gateway the rest."""

    def __init__(self, database: Database, pattern: Pattern) -> None:
        self.is_finished = False
        self._database = database
        self._pattern = pattern
        self._keys = database.db.scan(database.prefix + pattern.start)

    async def next_page(self, count: int) -> list[bytes]:
        """Examine up to `count` more keys, and return the names of those that match."""
        await asyncio.sleep(0)  # other connections run between pages, also if the keys have arrived
        page = []
        for _ in range(min(count, PAGE_KEYS_MAX)):
            key = await anext(self._keys, None)
            if key is None:
                self.is_finished = True
                break
            name = self._database.name_of(key)
            if name is not None and self._pattern.matches(name):
                page.append(name)
        return page


class Cursors:
    """The positions of up to `SCANS_MAX` unfinished scans; then the longest idle one is dropped.

    The `subject` of a scan is its database, or the key of its collection.
    """

    def __init__(self) -> None:
        self._scan_by_cursor: dict[int, tuple[Database | bytes, Any]] = {}

    def keep(self, subject: Database | bytes, position: object) -> int:
        """Return a cursor that continues a scan once."""
        if len(self._scan_by_cursor) == SCANS_MAX:
            del self._scan_by_cursor[next(iter(self._scan_by_cursor))]
        cursor = 1 + secrets.randbelow(_CURSOR_MAX)
        self._scan_by_cursor[cursor] = subject, position
        return cursor

    def take(self, cursor: int, subject: Database | bytes) -> Any:
        """Remove and return the position of a cursor."""
        if cursor not in self._scan_by_cursor:
            raise ReplyError("ERR invalid cursor: it was used, has expired or is from another gateway; restart at 0")
        if self._scan_by_cursor[cursor][0] != subject:
            raise ReplyError("ERR invalid cursor: it is from another database or key; restart at 0")
        return self._scan_by_cursor.pop(cursor)[1]
