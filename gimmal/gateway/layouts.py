"""Makes all gateways agree on the *layout* of each Redis database: how its keys map to partitions.

The first gateway that uses a database stores its layout in the key `Database.layout_key`, which no Redis client can
name, and no node evicts. A gateway uses what it has read for `LEASE_S`, and checks that again after each command. To
change a layout, a gateway stores `changing`, waits until all leases have ended, and only then makes sure that the
database is empty. So no write that was acknowledged is left in the other layout. Only a plain pop or move that has
found an item skips the check, because withholding its reply would lose that item.

A database can have keys but no stored layout, for example after a Python client has deleted that. A gateway then
recognises the layout by most keys. A few may be in the other layout: those of writes that arrived after a change, and
were not acknowledged.

Reasons: `docs/internals/decisions-gateway.md#redis-databases`.
"""

import asyncio
import time
from collections import defaultdict
from typing import Final

from gimmal.backup.redis_layouts import Layout
from gimmal.client.aio.client import AsyncClient
from gimmal.client.low_level import AsyncLowLevelClient
from gimmal.errors import CommandError, GimmalError
from gimmal.gateway.databases import Database
from gimmal.gateway.resp import ReplyError, Unsupported

LEASE_S: Final = 1.0

_CHANGING: Final = "changing"
_CHANGE_S_MAX: Final = 15.0
_CLOCK_RATES_MARGIN: Final = 1.1
_POLL_S: Final = 0.1


class Layouts:
    """The databases as one gateway knows them."""

    def __init__(self, db: AsyncClient) -> None:
        self._db = db
        self._databases: dict[int, Database] = {}
        self._lease_ends: dict[int, float] = {}
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._failures: dict[int, tuple[float, GimmalError]] = {}  # of the latest reads, with the times they began

    async def database(self, number: int) -> Database:
        """Return a database with its present layout. This waits while the layout changes."""
        asked_at = time.monotonic()
        if not self._is_valid(number, asked_at):
            async with self._locks[number]:
                while not self._is_valid(number, asked_at):
                    await self._read_unless_failed(number, asked_at)
        return self._databases[number]

    async def _read_unless_failed(self, number: int, asked_at: float) -> None:
        """A read fails for all who were waiting when it began. Else, in an outage, their timeouts would add up."""
        if number in self._failures:
            began_at, failure = self._failures[number]
            if asked_at < began_at:
                raise failure.with_traceback(None)
        began_at = time.monotonic()
        try:
            await self._read(number)
        except GimmalError as error:
            self._failures[number] = began_at, error
            raise

    def _is_valid(self, number: int, now: float) -> bool:
        return number in self._lease_ends and now < self._lease_ends[number]

    def _default_layout(self, number: int) -> Layout:
        """The releases of feature level 1 kept database 0 among the keys of gimmal's clients, and stored no layout."""
        table = AsyncLowLevelClient(self._db).core.table
        is_shared = not number and table is not None and table.began_at_first_level
        return Layout.SHARED if is_shared else Layout.ONE_PARTITION

    async def _read(self, number: int) -> None:
        default = Database(self._db, number, self._default_layout(number))
        until = time.monotonic() + LEASE_S
        layout = await self._db.get(default.layout_key) or await self._choose(default)
        if layout == _CHANGING:
            await asyncio.sleep(_POLL_S)
        elif layout in list(Layout):
            self._databases[number], self._lease_ends[number] = Database(self._db, number, Layout(layout)), until
        else:
            raise Unsupported(f"ERR the key {default.layout_key.decode()} holds no layout: remove it with `gimmal del`")

    async def _choose(self, default: Database) -> str:
        """Store and return the layout of a database that has none; `_CHANGING` if another gateway was faster."""
        known = self._databases.get(default.number, default)
        if known == default and self._is_valid(default.number, time.monotonic() - LEASE_S):
            chosen = default  # a gateway in steady use has seen each change, so it need not count keys
        else:
            chosen = await _by_most_keys(self._db, default.number) or known
        try:
            if not await self._db.set(chosen.layout_key, chosen.layout.value, nx=True):
                return _CHANGING
        except CommandError:  # a full node, or credentials that may only read
            if chosen != default and (chosen.layout is Layout.SHARED or await chosen.is_empty()):
                raise  # other gateways would choose another layout
        return chosen.layout

    async def change(self, number: int, layout: Layout) -> None:
        """Give a database a layout, unless it has it already. Raises ReplyError if that would strand keys."""
        if number and layout is Layout.SHARED:
            raise ReplyError("ERR only database 0 can share its keys with gimmal's own clients")
        wanted = Database(self._db, number, layout)
        self._databases.setdefault(number, wanted)  # so a new database gets it at once
        while (present := await self.database(number)) != wanted:
            if not await _may_leave(present):
                raise ReplyError(
                    f"ERR cannot change the layout of database {number}, because it has keys: use another database, "
                    "or empty this one with FLUSHDB"
                )
            await self._try_change(present, wanted)
            self._lease_ends.pop(number, None)

    async def _try_change(self, present: Database, wanted: Database) -> None:
        db, key = self._db, present.layout_key
        layout, version = await db.get_versioned(key) or (None, 0)
        if (layout or self._default_layout(present.number)) != present.layout:
            return
        if not await db.set(key, _CHANGING, ttl=_CHANGE_S_MAX, if_version=version):
            return
        layout, version = await db.get_versioned(key) or (None, 0)
        if layout != _CHANGING:
            return
        await asyncio.sleep(LEASE_S * _CLOCK_RATES_MARGIN)
        chosen = wanted if await _may_leave(present) else present
        await db.set(key, chosen.layout.value, if_version=version)


async def _may_leave(database: Database) -> bool:
    """Return whether a change of the layout strands no key. Shared keys stay with gimmal's own clients."""
    return database.layout is Layout.SHARED or await database.is_empty()


async def _by_most_keys(db: AsyncClient, number: int) -> Database | None:
    """Return a database in the layout that most of its keys have; None if it has none."""
    spread, in_one = Database(db, number, Layout.SPREAD), Database(db, number, Layout.ONE_PARTITION)
    if await in_one.is_empty():
        return None if await spread.is_empty() else spread
    return in_one if 2 * await in_one.count() > await spread.count() else spread  # the second count covers both
