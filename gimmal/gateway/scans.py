"""Finds the keys that match a pattern, and keeps the scans that clients have not finished.

A scan has a position in each partition, which does not fit into a cursor of 64 bits. So the gateway keeps it, for all
connections: a client with a pool continues on any of them. Cursors are random, so that other gateways refuse them.
"""

import asyncio
import re
import secrets
from typing import Final

from gimmal.client.aio.client import AsyncClient
from gimmal.gateway.resp import ReplyError
from gimmal.node.pubsub.patterns import Patterns
from gimmal.wire import limits

SCANS_MAX: Final = 128
PAGE_KEYS_MAX: Final = 1_000
_CURSOR_MAX: Final = 2**53 - 1  # exact in JavaScript


class Scan:
    """The keys that match a pattern. The nodes compare its literal start, and the gateway the rest."""

    def __init__(self, db: AsyncClient, pattern: bytes) -> None:
        if len(pattern) > limits.CHANNEL_BYTES_MAX:
            raise ReplyError(f"ERR cannot use the pattern: it exceeds {limits.CHANNEL_BYTES_MAX} bytes")
        self.is_finished = False
        self._keys = db.scan(re.split(rb"[*?\[\\]", pattern)[0])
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
            if self._patterns.matching(key):
                page.append(key)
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

    def take(self, cursor: int) -> Scan:
        """Remove and return the scan of a cursor."""
        if cursor not in self._scan_by_cursor:
            raise ReplyError("ERR invalid cursor: it was used, has expired or is from another gateway; restart at 0")
        return self._scan_by_cursor.pop(cursor)
