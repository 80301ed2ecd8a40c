"""Implements `gimmal import`: reads lines (`gimmal.cli.json_lines.lines`) in batches, and sets their keys.

A batch is checked completely before any of it is written, and has a few megabytes, or one longer line. Its plain values
go into one call. A collection replaces its key in a transaction, so a write that the node refuses deletes nothing.
"""

import io
import json
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import BinaryIO, Final, TextIO

from gimmal.cli.json_lines.lines import EXPECTED, Line, line_of, malformed
from gimmal.cli.json_lines.tasks import run_all
from gimmal.cli.progress import CommandProgress
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.arguments import key_text
from gimmal.client.core.calls import Call
from gimmal.client.low_level import AsyncLowLevelClient
from gimmal.client.transactions.advisory_locks import random_id
from gimmal.client.transactions.commit import commit
from gimmal.errors import Conflict
from gimmal.store import keys as kv
from gimmal.store.cache import SET_MANY_CACHE
from gimmal.types import Command, PlacedCommand
from gimmal.wire import limits
from gimmal.wire.commands import step_bytes

_LINES_AT_ONCE: Final = 4_000
_CHARACTERS_AT_ONCE: Final = 1024 * 1024
"""A batch ends with the line that reaches this length. Together with the largest value, it fits into one SET_MANY."""

_COLLECTIONS_AT_ONCE: Final = 200
_HEAD_CHARACTERS: Final = 64 * 1024
_IS_AN_ARRAY: Final = "the input is one JSON array, but each line must be one object. `jq -c '.[]'` converts it"


@dataclass(slots=True)
class Imported:
    """The numbers of lines that have set their key, that have kept an existing key, and whose key had expired."""

    imported: int = 0
    kept: int = 0
    expired: int = 0


async def import_keys(
    source: BinaryIO, seeds: str, timeout: float, progress: CommandProgress, *, keep_existing: bool
) -> Imported:
    """Set the keys of the lines in `source`, and close it.

    Raises:
        InvalidArgument: a line is malformed.
    """
    async with connect_async(seeds, timeout=timeout) as client:
        loader, done = _Loader(client, progress, keep_existing=keep_existing), 0
        progress.begin("import", "key")
        size_bytes = os.fstat(source.fileno()).st_size if progress.is_shown and source.seekable() else 0
        with _decoded(source) as text:
            for batch in _batches(_numbered_lines(text)):
                await loader.load(batch)
                done += len(batch)
                progress.update(done, source.tell() / size_bytes if size_bytes else None)
    return loader.counts


def _decoded(source: BinaryIO) -> TextIO:
    """Invalid bytes become surrogates at first, so that the error can name their line."""
    buffered = io.BufferedReader(source)  # type: ignore[type-var]
    return io.TextIOWrapper(buffered, json.detect_encoding(buffered.peek(4)), "surrogateescape", newline="\n")


def _numbered_lines(text: TextIO) -> Iterator[tuple[int, str]]:
    """Yield the lines that are not blank. One that begins like no object is refused before its rest is read."""
    is_first = True
    for number in count(1):
        try:
            line = text.readline(_HEAD_CHARACTERS)
            if not line:
                return
            start = line.lstrip()[:1]
            if start not in ("", "{"):
                raise malformed(number, _IS_AN_ARRAY if is_first and start == "[" else EXPECTED)
            if not line.endswith("\n"):
                line += text.readline()
            if not line.isascii():
                line.encode()
        except UnicodeError:
            raise malformed(number, f"it is not valid {text.encoding}. Save the file as UTF-8") from None
        if not line.isspace():
            is_first = False
            yield number, line


def _batches(lines: Iterable[tuple[int, str]]) -> Iterator[list[Line]]:
    batch: list[Line] = []
    length = 0
    for number, text in lines:
        batch.append(line_of(number, text, time.time()))
        length += len(text)
        if len(batch) == _LINES_AT_ONCE or length >= _CHARACTERS_AT_ONCE:
            yield batch
            batch, length = [], 0
    if batch:
        yield batch


class _Loader:
    """Writes the keys of lines, and keeps `counts` of them."""

    def __init__(self, client: AsyncClient, progress: CommandProgress, *, keep_existing: bool) -> None:
        self._client = AsyncLowLevelClient(client)
        self._progress = progress
        self._keeps_existing = keep_existing
        self.counts = Imported()

    async def load(self, batch: list[Line]) -> None:
        """Write a batch. Of several lines with one key, the last one counts. An expired one changes nothing."""
        now, counts = time.time(), self.counts
        live = [(line, ttl_ms) for line in batch if (ttl_ms := line.ttl_ms_at(now)) is not None]
        last_lines = {line.key: (line, ttl_ms) for line, ttl_ms in live}.values()
        kept_before = counts.kept
        if plain := [(line, ttl_ms) for line, ttl_ms in last_lines if not line.kind]:
            await (self._add_values(plain) if self._keeps_existing else self._set_values(plain))
        collections = [partial(self._write_collection, line, ttl_ms) for line, ttl_ms in last_lines if line.kind]
        await run_all(collections, _COLLECTIONS_AT_ONCE)
        counts.expired += len(batch) - len(live)
        counts.imported += len(live) - (counts.kept - kept_before)

    async def _set_values(self, lines: list[tuple[Line, int]]) -> None:
        """Keys of one partition share a write if they have the same time to live and mark."""
        groups: defaultdict[tuple[int, int, bool], list[Line]] = defaultdict(list)
        for line, ttl_ms in lines:
            partition, _ = self._client.commands.part((kv.SET, line.key))
            groups[partition, ttl_ms, line.is_cache].append(line)
        parts: list[PlacedCommand] = []
        for (partition, ttl_ms, is_cache), group in groups.items():
            pairs = tuple([part for line in group for part in (line.key, line.value)])
            parts.append((partition, (SET_MANY_CACHE if is_cache else kv.SET_MANY, pairs, ttl_ms)))
        await self._client.run(Call(parts, list), None)

    async def _add_values(self, lines: list[tuple[Line, int]]) -> None:
        parts = [self._client.commands.part(write) for line, ttl_ms in lines for write in line.writes(ttl_ms, kv.NX)]
        were_set = await self._client.run(Call(parts, list), None)
        self.counts.kept += were_set.count(False)

    async def _write_collection(self, line: Line, ttl_ms: int) -> None:
        """The first write is a transaction with a delete or a check: not every write has a condition of its own."""
        # With NX, a client may set a member between two writes of a large collection.
        first, *others = line.writes(ttl_ms, kv.NX if self._keeps_existing else 0)
        before = kv.check_command(line.key, version=0) if self._keeps_existing else kv.delete_command(line.key)
        try:
            if self._keeps_existing or step_bytes(before) + step_bytes(first) <= limits.TRANSACTION_BYTES_MAX:
                steps = [self._client.commands.part(step) for step in (before, first)]
                await self._client.run_flow(commit(steps, random_id), None)
            else:
                others = [before, first, *others]
            await self._write_in_order(others)
        except BaseException as error:  # also a cancellation, after the error of another key
            if self._keeps_existing and isinstance(error, Conflict):
                self.counts.kept += 1
                return
            if others:
                key = key_text(line.key)
                self._progress.print_problem(f"import: key {key!r} may be incomplete. Check it before you import again")
            raise

    async def _write_in_order(self, commands: list[Command]) -> None:
        for command in commands:
            await self._client.run(self._client.commands.one(command), None)
