"""Copies each database of a Redis to where the gateway looks for it, and compares both sides afterwards.

Each key replaces its namesake as a whole. So an import needs no state to be repeated after an interruption.
"""

import asyncio
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from gimmal.admin.amounts import counted
from gimmal.admin.progress import Progress
from gimmal.backup.redis_layouts import Layout
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.calls.arguments import key_text
from gimmal.errors import InvalidArgument, Unavailable
from gimmal.gateway.databases import DATABASES, Database
from gimmal.gateway.layouts import Layouts
from gimmal.gateway.resp import ReplyError
from gimmal.transfer.from_redis.comparison import compare, only_in_gimmal
from gimmal.transfer.from_redis.conversion import UNFIT, new_key
from gimmal.transfer.from_redis.servers import Source, opened_source
from gimmal.transfer.from_redis.source import RedisKey, Server
from gimmal.transfer.from_redis.used_commands import UsedCommands, check_commands
from gimmal.transfer.loader import Loader, NewKey

_FIELDS_WITH_EXPIRY: Final = "subexpiry", "keys_with_volatile_items"
"""The figures in which Redis and Valkey count the hashes whose fields have their own times to live."""
_NAMED_MAX: Final = 10


@dataclass(slots=True)
class Copied:
    """The numbers of keys of one database. `in_redis` and `in_gimmal` are counted at the end."""

    database: int
    imported: int = 0
    expired: int = 0
    left_out: int = 0
    without_field_expiry: int = 0
    in_redis: int = 0
    in_gimmal: int = 0
    compared: int = 0
    different: int = 0
    only_in_gimmal: int = 0

    @property
    def is_complete(self) -> bool:
        has_fault = self.left_out or self.without_field_expiry or self.different or self.only_in_gimmal
        return not has_fault and self.in_gimmal >= self.in_redis


async def import_from_redis(
    url: str, seeds: str, timeout: float, progress: Progress, *, share_keys: bool, accept: Collection[str]
) -> tuple[UsedCommands, list[Copied]]:
    """Copy the database that the URL names, or else all that have keys. A missing command does not prevent that."""
    with opened_source(url) as source:
        check_databases(source.numbers, share_keys=share_keys)
        commands, results = check_commands(source.servers, accept, progress), []
        async with connect_async(seeds, timeout=timeout) as client:
            for number in source.numbers:
                database = await _database(client, number, share_keys=share_keys)
                copy = _Copy(database, number, source.figure(number, "keys"), progress)
                with source.database(number) as servers:
                    await copy.run(servers)
                copy.result.without_field_expiry = count_field_expiry(source, number, progress)
                results.append(copy.result)
        source.prove_again()
        return commands, results


def count_field_expiry(source: Source, number: int, progress: Progress) -> int:
    """Report and return the number of hashes in a database whose fields have their own times to live."""
    if hashes := source.figure(number, *_FIELDS_WITH_EXPIRY):
        progress.print_problem(f"import: in {counted(hashes, 'key')}, fields lose their own expiry")
    elif not source.is_listed and source.figure(number, "keys"):
        progress.print_problem(
            f"import: Redis does not tell whether fields of hashes in database {number} have their own expiry. "
            "If so, they lose it"
        )
    return hashes


def why_left_out(found: RedisKey, number: int, reason: Exception) -> str:
    """Return the name of a key, and why gimmal cannot store it."""
    return f"{_shown(found.name, number)}: {reason.message if isinstance(reason, ReplyError) else reason}"


def _shown(name: bytes, number: int) -> str:
    return f"key {key_text(name[:200])!r} of database {number}"


def check_databases(numbers: list[int], *, share_keys: bool) -> None:
    """Raise InvalidArgument unless gimmal has a place for each of these databases."""
    if share_keys and len(numbers) > 1:
        raise InvalidArgument(
            f"import: Redis has keys in the databases {', '.join(map(str, numbers))}, and their names may collide. "
            f"With --share-keys, name one in the URL, as in redis://HOST/{numbers[0]}"
        )
    if not share_keys and any(number >= DATABASES for number in numbers):
        raise InvalidArgument(f"import: the gateway has only the databases 0 to {DATABASES - 1}; name one in the URL")


async def _database(client: AsyncClient, number: int, *, share_keys: bool) -> Database:
    if share_keys:
        return Database(client, 0, Layout.SHARED)
    try:
        return await Layouts(client).database(number)
    except ReplyError as error:
        raise Unavailable(f"import: {error.message}") from None


class _Copy:
    """The copy of one database. `total` is about the number of its keys."""

    def __init__(self, database: Database, number: int, total: int, progress: Progress) -> None:
        self._database = database
        self._total = total
        self._progress = progress
        self._loader = Loader(database.db, progress)
        self._done = 0
        self._left_out: set[bytes] = set()  # of the large collections, in which only the copy can find the cause
        self.result = Copied(number)

    async def run(self, servers: list[Server]) -> None:
        result = self.result
        # Among the keys of gimmal's own clients, others are to be expected.
        may_have_stale_keys = self._database.layout is not Layout.SHARED and not await self._database.is_empty()
        self._progress.begin(f"database {result.database}", "key")
        large_names = {server: await self._copy(server) for server in servers}
        result.imported, result.expired = self._loader.counts.imported, self._loader.counts.expired
        self._progress.begin("compare", "")
        found = await compare(self._database, large_names, self._total, self._on_different)
        result.in_redis, result.in_gimmal, result.compared = found
        if may_have_stale_keys:
            await self._name_stale_keys(servers)

    async def _name_stale_keys(self, servers: list[Server]) -> None:
        """Name keys that an earlier import may have left. They are not deleted, because they may be anyone's."""
        result = self.result
        async for name in only_in_gimmal(self._database, servers):
            result.only_in_gimmal += 1
            if result.only_in_gimmal <= _NAMED_MAX:
                self._progress.print_problem(f"import: {self._shown(name)} is only in gimmal")
        if result.only_in_gimmal:
            self._progress.print_problem(
                f"import: database {result.database} has {counted(result.only_in_gimmal, 'key')} that Redis lacks. "
                f"If an earlier import is the cause, send SELECT {result.database} and FLUSHDB to the gateway, "
                "and import again"
            )

    async def _copy(self, server: Server) -> list[bytes]:
        """Return the names of the large collections. A thread reads the next batch while the nodes store this one."""
        read_next, large_names = partial(asyncio.to_thread, next, self._batches(server), None), []
        batch = await read_next()
        while batch is not None:
            keys, large = batch
            if large is None:
                batch, _ = await asyncio.gather(read_next(), self._loader.load(keys))
            else:  # its pages are read as they are written, so the connection is busy
                await self._load_large(keys, large)
                large_names.append(large.name)
                batch = await read_next()
            self._progress.update(self._done, self._done / max(1, self._total))
        return large_names

    def _batches(self, server: Server) -> Iterator[tuple[list[NewKey], RedisKey | None]]:
        """Yield keys to load, and their source if it is one large collection."""
        for batch in server.all_batches():
            self._done += len(batch)
            if keys := list(filter(None, map(partial(self._converted, server), batch))):
                yield keys, batch[0] if batch[0].contents is None else None

    def _converted(self, server: Server, found: RedisKey) -> NewKey | None:
        try:
            return new_key(server, self._database, found)
        except UNFIT as error:
            self._leave_out(found, error)
            return None

    async def _load_large(self, keys: list[NewKey], found: RedisKey) -> None:
        try:
            await self._loader.load(keys)
        except UNFIT as error:
            await self._database.db.delete_many([new.key for new in keys])  # a part must not pass for the whole
            self._left_out.add(found.name)
            self._leave_out(found, error)

    def _leave_out(self, found: RedisKey, reason: Exception) -> None:
        self.result.left_out += 1
        self._progress.print_problem(f"import: left out {why_left_out(found, self.result.database, reason)}")

    def _on_different(self, name: bytes) -> None:
        if name in self._left_out:
            return
        self.result.different += 1
        self._progress.print_problem(f"import: {self._shown(name)} differs. Does an application still write to it?")

    def _shown(self, name: bytes) -> str:
        return _shown(name, self.result.database)
