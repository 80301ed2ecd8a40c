"""The numbered databases of Redis, and scans of their keys.

A database from 1 on is a prefix of keys. It has no braces, so hash tags keep their meaning. Database 0 has all other
keys of the cluster under their own names, and shares them with Python clients. No key is in two databases.

A scan has a position in each partition, which does not fit into a cursor of 64 bits. So the gateway keeps it, for all
connections: a client with a pool continues on any of them. Cursors are random, so that other gateways refuse them.
"""

import asyncio
import re
import secrets
from dataclasses import dataclass
from typing import Final

from gimmal.client.aio.client import AsyncClient
from gimmal.gateway.resp import ReplyError, shown
from gimmal.node.pubsub.patterns import Patterns
from gimmal.wire import limits

DATABASES: Final = 256
SCANS_MAX: Final = 128
PAGE_KEYS_MAX: Final = 1_000
_CURSOR_MAX: Final = 2**53 - 1  # exact in JavaScript
_RESERVED: Final = b"redis-db:"


@dataclass(frozen=True)
class Database:
    """The keys that a connection uses after SELECT."""

    db: AsyncClient
    number: int = 0

    @property
    def prefix(self) -> bytes:
        """What the cluster has before the name of each key."""
        return b"%b%d:" % (_RESERVED, self.number) if self.number else b""

    def key_of(self, name: bytes) -> bytes:
        """Return the key in the cluster for a name that a client sends. Raises ReplyError."""
        key = self.prefix + name
        if self.name_of(key) is None:
            raise ReplyError(
                f"ERR cannot use the key '{shown(name)}' in database 0: the prefix '{_RESERVED.decode()}' is for the "
                "other databases; use SELECT, or another name"
            )
        return key

    def name_of(self, key: bytes) -> bytes | None:
        """Return the name for a key of the cluster that has `prefix`; None if it is in another database."""
        return None if not self.number and key.startswith(_RESERVED) else key.removeprefix(self.prefix)

    async def count(self) -> int:
        """Return the number of keys."""
        if self.number:
            return await self.db.count(self.prefix)
        return max(0, await self.db.count() - await self.db.count(_RESERVED))  # keys can be added between the two

    async def clear(self) -> None:
        """Delete all keys."""
        if self.number:
            await self.db.delete_prefix(self.prefix)
            return
        scan = Scan(self, b"*")  # no prefix has only the keys of database 0
        while not scan.is_finished:
            await self.db.delete_many(await scan.next_page(PAGE_KEYS_MAX))


class Scan:
    """The names in a database that match a pattern. The nodes compare its literal start, and the gateway the rest."""

    def __init__(self, database: Database, pattern: bytes) -> None:
        if len(pattern) > limits.CHANNEL_BYTES_MAX:
            raise ReplyError(f"ERR cannot use the pattern: it exceeds {limits.CHANNEL_BYTES_MAX} bytes")
        self.database = database
        self.is_finished = False
        self._keys = database.db.scan(database.prefix + re.split(rb"[*?\[\\]", pattern)[0])
        self._patterns = Patterns[bytes]()
        self._patterns.add(pattern, pattern)

    async def next_page(self, count: int) -> list[bytes]:
        """Examine up to `count` more keys, and return those that match."""
        await asyncio.sleep(0)  # other connections run between pages, also if the keys have arrived
        page = []
        for _ in range(min(count, PAGE_KEYS_MAX)):
            key = await anext(self._keys, None)
            if key is None:
                self.is_finished = True
                break
            name = self.database.name_of(key)
            if name is not None and self._patterns.matching(name):
                page.append(name)
        return page


class Scans:
    """Up to `SCANS_MAX` unfinished scans; then the longest idle one is dropped."""

    def __init__(self) -> None:
        self._scan_by_cursor: dict[int, Scan] = {}

    def keep(self, scan: Scan) -> int:
        """Return a cursor that continues a scan once; 0 if it is finished."""
        if scan.is_finished:
            return 0
        if len(self._scan_by_cursor) == SCANS_MAX:
            del self._scan_by_cursor[next(iter(self._scan_by_cursor))]
        cursor = 1 + secrets.randbelow(_CURSOR_MAX)
        self._scan_by_cursor[cursor] = scan
        return cursor

    def take(self, cursor: int, database: Database) -> Scan:
        """Remove and return the scan of a cursor."""
        if cursor not in self._scan_by_cursor:
            raise ReplyError("ERR invalid cursor: it was used, has expired or is from another gateway; restart at 0")
        if self._scan_by_cursor[cursor].database != database:
            raise ReplyError("ERR invalid cursor: it is from another database; restart at 0")
        return self._scan_by_cursor.pop(cursor)
