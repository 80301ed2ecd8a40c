"""Keeps the layout of each database the same in all gateways: spread over all partitions, or in one.

The layout is stored in the cluster, in the key `Database.layout_key`, which no Redis client can name:

    no key           spread
    one-partition    in one partition
    changing         a gateway is changing it; this expires if that gateway fails

A gateway uses what it has read for `LEASE_S`, and checks that again after each command. To change a layout, a gateway
stores `changing`, waits until all leases have ended, and only then makes sure that the database is empty. So no write
that was acknowledged is left in the other layout.

A Python client can delete the key, and a node of 0.2.0 can evict it. A gateway then recognises the layout by most keys
of the database. A few may be in the other layout: those of writes that arrived after a change, and were not
acknowledged.
"""

import asyncio
import time
from collections import defaultdict
from typing import Final

from gimmal.client.aio.client import AsyncClient
from gimmal.gateway.databases import Database
from gimmal.gateway.resp import ReplyError

LEASE_S: Final = 1.0

_ONE_PARTITION: Final = "one-partition"
_CHANGING: Final = "changing"
_CHANGE_S_MAX: Final = 15.0
_CLOCK_RATES_MARGIN: Final = 1.1
_POLL_S: Final = 0.1


class Layouts:
    """The databases as one gateway knows them."""

    def __init__(self, db: AsyncClient) -> None:
        self._db = db
        self._leases = {0: (Database(db), float("inf"))}  # each database, with the time until which it is valid
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def database(self, number: int) -> Database:
        """Return a database with its present layout. This waits while the layout changes."""
        asked_at = time.monotonic()
        if not self._is_valid(number, asked_at):
            async with self._locks[number]:
                while not self._is_valid(number, asked_at):
                    await self._read(number)
        return self._leases[number][0]

    def _is_valid(self, number: int, now: float) -> bool:
        return number in self._leases and now < self._leases[number][1]

    async def _read(self, number: int) -> None:
        spread, in_one = Database(self._db, number), Database(self._db, number, is_in_one_partition=True)
        until = time.monotonic() + LEASE_S
        layout = await self._db.get(spread.layout_key)
        if layout == _CHANGING:
            await asyncio.sleep(_POLL_S)
            return
        if layout not in (None, _ONE_PARTITION):
            raise ReplyError(f"ERR the key {spread.layout_key.decode()} holds no layout: remove it with `gimmal del`")
        # A gateway in steady use has seen each change, so only the others have to count keys.
        was_spread = self._is_valid(number, time.monotonic() - LEASE_S) and self._leases[number][0] == spread
        if layout is None and not was_spread and await _has_most_keys(in_one, spread):
            layout = _ONE_PARTITION
            await self._db.set(spread.layout_key, layout, nx=True)
        self._leases[number] = (in_one if layout == _ONE_PARTITION else spread), until

    async def change(self, number: int, *, is_in_one_partition: bool) -> None:
        """Give a database a layout, unless it has it already. Raises ReplyError unless the database is empty."""
        if not number and is_in_one_partition:
            raise ReplyError("ERR database 0 is always spread, because Python clients share its keys: use 1 or above")
        wanted = Database(self._db, number, is_in_one_partition)
        while (present := await self.database(number)) != wanted:
            if not await present.is_empty():
                raise ReplyError(
                    f"ERR cannot change the layout of database {number}, because it has keys: use another database, "
                    "or empty this one with FLUSHDB"
                )
            await self._try_change(present, wanted)
            self._leases.pop(number, None)

    async def _try_change(self, present: Database, wanted: Database) -> None:
        db, key = self._db, present.layout_key
        layout, version = await db.get_versioned(key) or (None, 0)
        if layout != (_ONE_PARTITION if present.is_in_one_partition else None):
            return
        if not await db.set(key, _CHANGING, ttl=_CHANGE_S_MAX, if_version=version):
            return
        layout, version = await db.get_versioned(key) or (None, 0)
        if layout != _CHANGING:
            return
        await asyncio.sleep(LEASE_S * _CLOCK_RATES_MARGIN)
        if (wanted if await present.is_empty() else present).is_in_one_partition:
            await db.set(key, _ONE_PARTITION, if_version=version)
        else:
            await db.delete(key, if_version=version)


async def _has_most_keys(in_one: Database, spread: Database) -> bool:
    count = await in_one.count()
    return count > 0 and 2 * count > await spread.count()  # the prefix of `spread` covers both layouts
