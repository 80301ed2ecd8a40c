"""Finds, counts and deletes all keys with a prefix, for both clients.

A `Sweep` visits every partition once. It sends one operation to each leader, which answers for its partitions until it
has a full page. So a prefix without keys takes one message for each node. A prefix with a complete `{tag}` has its keys
in one partition, and the sweep visits only that one.
"""

import logging
from collections import Counter
from itertools import accumulate
from typing import Any, Final, NamedTuple

from gimmal.client.calls.arguments import key_text
from gimmal.client.calls.flows import Flow
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.hashing import partition_of, prefix_slot
from gimmal.store import key_scans, keys as kv
from gimmal.store.scan_cursors import stamp_of
from gimmal.wire import limits
from gimmal.wire.quoting import quoted

logger = logging.getLogger("gimmal.client")

_START: Final = 0, 0


class Page(NamedTuple):
    """Some keys of a partition, or their number. Pages whose tokens have the same stamp have no key in common."""

    partition: int
    token: Any
    found: Any


class Sweep:
    """A read of all keys with a prefix that is in progress. `code` is that of a `PAGED` command, such as SCAN.

    Each partition that is not finished has a cursor: (position, token). `gimmal.store.scan_cursors` explains why it
    misses no key, and ends.
    """

    def __init__(self, code: int, prefix: bytes, core: ClientCore, *, start: tuple[int, Any] = _START) -> None:
        assert core.table is not None, "a client has a table when it is connected"
        self._code = code
        self._prefix = prefix
        self._start = start
        self._first_of_each_leader = core.first_of_each_leader
        partitions, slot = len(core.table.partitions), prefix_slot(prefix)
        visited = range(partitions) if slot is None else [partition_of(slot, partitions)]
        self.cursor_by_partition = dict.fromkeys(visited, start)
        self._asked: dict[int, tuple[int, Any]] = {}  # the cursors of `next_call`

    @property
    def is_open(self) -> bool:
        """Whether there are partitions left."""
        return bool(self.cursor_by_partition)

    def next_call(self, *options: object) -> Call[list[Any]]:
        """Return the call for the next pages. `options` are the arguments of its command after the cursor."""
        cursors = self.cursor_by_partition
        self._asked = {number: cursors[number] for number in self._first_of_each_leader(cursors)}
        front = self._code, self._prefix
        return Call([(number, (*front, *cursor, *options)) for number, cursor in self._asked.items()], list)

    def take(self, results: list[Any]) -> list[Page]:
        """Take the results of `next_call`, and return their pages.

        After a change of leaders, two nodes may return the same page. Only the first one counts.
        """
        taken = []
        cursors = self.cursor_by_partition
        for (asked, cursor), (finished, pages) in zip(self._asked.items(), results, strict=True):
            for partition in finished:
                if cursors.get(partition) == (cursor if partition == asked else self._start):
                    del cursors[partition]
            for partition, position, token, found in pages:
                if cursors.get(partition) == (cursor if partition == asked else self._start):
                    taken.append(Page(partition, token, found))
                    if position < 0:
                        del cursors[partition]
                    else:
                        cursors[partition] = position, token
        return taken


def keys_in(pages: list[Page], *, as_bytes: bool) -> list[str | bytes]:
    """Return the keys of pages: str, or bytes if they are not UTF-8 or `as_bytes` is set."""
    return [key if as_bytes else key_text(key) for page in pages for key in page.found]


def count(prefix: bytes, core: ClientCore) -> Flow[int]:
    """Return the number of keys with a prefix."""
    return sum((yield from _count_by_partition(prefix, core)).values())


def _count_by_partition(prefix: bytes, core: ClientCore) -> Flow[Counter[int]]:
    counts: Counter[int] = Counter()
    sweep = Sweep(key_scans.COUNT, prefix, core)
    while sweep.is_open:
        before = sweep.cursor_by_partition.copy()
        for page in sweep.take((yield sweep.next_call())):
            _, token = before[page.partition]
            if before[page.partition] == _START or stamp_of(page.token) == stamp_of(token):
                counts[page.partition] += page.found
            else:  # the page may have keys that were counted before
                counts[page.partition], sweep.cursor_by_partition[page.partition] = 0, _START
    return counts


def delete(prefix: bytes, core: ClientCore) -> Flow[int]:
    """Delete the keys with a prefix, and return their number. Partitions without such keys get no command."""
    core.read_cache.drop_prefix(prefix)  # also those that others have deleted: they cause no write
    counts = yield from _count_by_partition(prefix, core)
    cursors = {partition: _START for partition, number in counts.items() if number}
    if not cursors and prefix.endswith(b"*"):
        logger.warning("delete_prefix has found no key: it takes no pattern, so leave out the * of %s", quoted(prefix))
    deleted = turn = 0
    while cursors:
        sizes = accumulate(min(counts[partition], limits.PREFIX_DELETED_MAX) for partition in cursors)
        chosen = [number for number, size in zip(cursors, sizes, strict=True) if size <= limits.PREFIX_DELETED_MAX]
        if len(chosen) == 1:  # the leaders take turns, because each rests after a step
            firsts, turn = core.first_of_each_leader(cursors), turn + 1
            chosen = [firsts[turn % len(firsts)]]
        call = Call([(number, (kv.DELETE_PREFIX, prefix, *cursors[number])) for number in chosen], list)
        for partition, (position, token, number) in zip(chosen, (yield call), strict=True):
            deleted += number
            if position < 0:
                del cursors[partition]
            else:
                cursors[partition] = position, token
    return deleted
