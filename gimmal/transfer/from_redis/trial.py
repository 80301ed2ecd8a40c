"""`gimmal import --check`: reads and encodes the keys as a copy does, but writes nothing, and needs no cluster."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

from gimmal.admin.progress import Progress
from gimmal.backup.redis_layouts import Layout
from gimmal.gateway.databases import Database
from gimmal.transfer.from_redis.conversion import UNFIT, new_key
from gimmal.transfer.from_redis.copying import check_databases, count_field_expiry, why_left_out
from gimmal.transfer.from_redis.servers import opened_source
from gimmal.transfer.from_redis.source import RedisKey, Server
from gimmal.transfer.from_redis.used_commands import UsedCommands, check_commands
from gimmal.transfer.from_redis.used_settings import UsedSettings, check_settings

_NO_CLIENT: Final[Any] = None
"""A database names its keys without one."""


@dataclass(slots=True)
class Measured:
    """The keys of one database that a copy would store, with the bytes of their names and contents, and the others."""

    database: int
    keys: int = 0
    size_bytes: int = 0
    largest_bytes: int = 0
    left_out: int = 0
    without_field_expiry: int = 0

    @property
    def is_complete(self) -> bool:
        return not (self.left_out or self.without_field_expiry)


def check_redis(
    url: str, progress: Progress, *, share_keys: bool, accept: Collection[str]
) -> tuple[UsedCommands, UsedSettings, list[Measured]]:
    """Check commands and settings, and measure the database that the URL names, or else all that have keys."""
    with opened_source(url) as source:
        check_databases(source.numbers, share_keys=share_keys)
        commands, results = check_commands(source.servers, accept, progress), []
        settings = check_settings(source.servers, accept, progress)
        for number in source.numbers:
            result = Measured(number, without_field_expiry=count_field_expiry(source, number, progress))
            # The layout with the longest prefix, so that a name which fits here fits in any.
            names = Database(_NO_CLIENT, 0, Layout.SHARED) if share_keys else Database(_NO_CLIENT, number)
            total = max(1, source.figure(number, "keys"))
            progress.begin(f"database {number}", "key")
            with source.database(number) as servers:
                for server in servers:
                    for batch in server.all_batches():
                        for found in batch:
                            _measure(server, names, found, result, progress)
                        progress.update(done := result.keys + result.left_out, done / total)
            results.append(result)
        return commands, settings, results


def _measure(server: Server, names: Database, found: RedisKey, result: Measured, progress: Progress) -> None:
    try:
        new = new_key(server, names, found)
        size_bytes = len(found.name) + len(new.value) + sum([sum(map(len, batch)) for batch in new.batches])
    except UNFIT as error:
        result.left_out += 1
        progress.print_problem(f"import: would leave out {why_left_out(found, result.database, error)}")
    else:
        result.keys += 1
        result.size_bytes += size_bytes
        result.largest_bytes = max(result.largest_bytes, size_bytes)
