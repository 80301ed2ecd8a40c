"""Commands on streams, without consumer groups.

A stream is a collection whose members are ids: 8 bytes of milliseconds and 8 of a sequence number, so that their order
is that of the entries. The value of each is the list of its fields and values. The empty member has the highest id that
was ever added. It also keeps a stream without entries in existence, as in Redis.
"""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from gimmal.client.collections import reads
from gimmal.client.collections.reads import Window
from gimmal.gateway.handlers.members import putting, remove_window, removing
from gimmal.gateway.outcomes import Blocked, Outcome, then
from gimmal.gateway.resp import NoArray, Reply, ReplyError
from gimmal.gateway.words import TTL_MAX_S, integer, options_of, pairs_of
from gimmal.gateway.work import Work
from gimmal.store.collection import STREAM

_ID_BYTES: Final = 16
_SEQUENCES: Final = 2**64
_ID_MAX: Final = _SEQUENCES**2 - 1
_LAST_ID: Final = b""
_ENTRIES: Final = Window(bytes(_ID_BYTES))
_ID: Final = re.compile(rb"(\d{1,20})(?:-(\d{1,20}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"

_TRIMMED_TOGETHER: Final = 100
_TRIMMED_MAX: Final = 500
"""With `~`, entries are removed in hundreds as in Redis, and no more at once than fit well into a transaction."""


def _id_of(word: bytes, missing_sequence: int = 0) -> int:
    found = _ID.fullmatch(word)
    if found is None or max(int(part) for part in found.groups(b"0")) >= _SEQUENCES:
        raise ReplyError(_INVALID_ID)
    return int(found[1]) * _SEQUENCES + (missing_sequence if found[2] is None else int(found[2]))


def _text(entry_id: int) -> bytes:
    return b"%d-%d" % divmod(entry_id, _SEQUENCES)


def _member(entry_id: int) -> bytes:
    return entry_id.to_bytes(_ID_BYTES)


async def _last_id(work: Work, key: bytes) -> int | None:
    """Return the highest id that a stream has ever had; None if the key does not exist."""
    (data,) = await work.read(reads.stored_values(work.commands, key, STREAM, [_LAST_ID]))
    return None if data is None else int.from_bytes(work.values.decode(data))


async def _entries(work: Work, key: bytes, window: Window) -> list[Reply]:
    ids, stored = await work.read(reads.stored_items(work.commands, key, STREAM, window))
    return [[_text(int.from_bytes(one)), work.values.decode(data)] for one, data in zip(ids, stored, strict=True)]


# -- adding and removing ----------------------------------------------------------------------------------------


@dataclass
class _Options:
    """The options of XADD and XTRIM. `limit` is the maximum number of removed entries; None for an exact trim."""

    creates: bool = True
    max_length: int | None = None
    min_id: int | None = None
    limit: int | None = None

    def read_threshold(self, name: bytes, rest: Iterator[bytes]) -> None:
        """Take the words after MAXLEN or MINID."""
        if self.window(0) is not None:
            raise ReplyError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
        if (threshold := _argument(rest)) in (b"~", b"="):
            self.limit, threshold = _TRIMMED_MAX if threshold == b"~" else None, _argument(rest)
        if name == b"MINID":
            self.min_id = _id_of(threshold)
        elif integer(threshold) < 0:
            raise ReplyError("ERR The MAXLEN argument must be >= 0.")
        else:
            self.max_length = integer(threshold)

    def window(self, added: int) -> Window | None:
        """Return the entries to remove, if so many are about to be added."""
        if self.max_length is not None:
            return _ENTRIES._replace(stop=min(0, added - self.max_length) or None)
        return None if self.min_id is None else _ENTRIES._replace(high=_member(self.min_id))


def _argument(rest: Iterator[bytes]) -> bytes:
    if (word := next(rest, None)) is None:
        raise ReplyError("ERR syntax error: an option needs a value")
    return word


def _options(words: Sequence[bytes]) -> tuple[_Options, list[bytes]]:
    """Return the options at the start of some words, and the words after them."""
    options, rest, limit, others = _Options(), iter(words), None, list[bytes]()
    for word in rest:
        if word.upper() == b"NOMKSTREAM":
            options.creates = False
        elif word.upper() == b"LIMIT":
            if (limit := integer(_argument(rest))) < 0:
                raise ReplyError("ERR The LIMIT argument must be >= 0.")
        elif word.upper() in (b"MAXLEN", b"MINID"):
            options.read_threshold(word.upper(), rest)
        else:
            others = [word, *rest]
    if limit is not None:
        if options.limit is None:
            raise ReplyError("ERR syntax error, LIMIT cannot be used without the special ~ option")
        options.limit = min(options.limit, limit or options.limit)
    return options, others


async def _trimmed(work: Work, key: bytes, options: _Options, added: int) -> list[bytes]:
    """Return the members that the options remove."""
    if (window := options.window(added)) is None:
        return []
    if options.limit is not None:
        count = min(options.limit, await work.read(reads.count(work.commands, key, STREAM, window)))
        if count < _TRIMMED_TOGETHER:
            return []
        window = _ENTRIES._replace(stop=count - count % _TRIMMED_TOGETHER)
    ids, _ = await work.read(reads.stored_items(work.commands, key, STREAM, window))
    return ids


def _new_id(word: bytes, last: int) -> int:
    if last == _ID_MAX:
        raise ReplyError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if word == b"*":
        return max(last + 1, time.time_ns() // 1_000_000 * _SEQUENCES)
    new = _id_of(word.removesuffix(b"-*"))
    if word.endswith(b"-*") and new // _SEQUENCES == (last + 1) // _SEQUENCES:
        return last + 1
    if new <= last:
        raise ReplyError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return new


async def xadd(work: Work, key: bytes, first: bytes, second: bytes, third: bytes, *more: bytes) -> Outcome:
    """Add an entry, optionally remove old ones, and return its id."""
    options, others = _options((first, second, third, *more))
    pairs_of("xadd", others[1:])
    wanted, *fields = others
    if wanted != b"*" and not _id_of(wanted.replace(b"-*", b"-1")):
        raise ReplyError("ERR The ID specified in XADD must be greater than 0-0")
    work.isolate()
    last = await _last_id(work, key)
    if last is None and not options.creates:
        return None
    new = _new_id(wanted, last or 0)
    pairs = [(_LAST_ID, work.values.encode(_member(new)))]
    if options.limit is not None or (options.max_length != 0 and new >= (options.min_id or 0)):
        pairs.append((_member(new), work.values.encode(fields)))
    removed = [] if last is None else await _trimmed(work, key, options, 1)
    return then(_text(new), *putting(key, STREAM, pairs).commands, *removing(key, STREAM, removed).commands)


async def xtrim(work: Work, key: bytes, first: bytes, second: bytes, *more: bytes) -> Outcome:
    """Remove old entries and return their number."""
    options, others = _options((first, second, *more))
    if others or not options.creates or (window := options.window(0)) is None:
        raise ReplyError("ERR syntax error: expected MAXLEN or MINID")
    if options.limit is None:
        return await remove_window(work, key, STREAM, window)
    work.isolate()
    return removing(key, STREAM, await _trimmed(work, key, options, 0))


async def xdel(work: Work, key: bytes, entry_id: bytes, *more: bytes) -> Outcome:
    """Remove entries and return how many existed."""
    try:
        return removing(key, STREAM, [_member(_id_of(word)) for word in (entry_id, *more)])
    except ReplyError:
        if await _last_id(work, key) is None:  # as in Redis, the key is examined before the ids
            return 0
        raise


# -- reads ------------------------------------------------------------------------------------------------------


async def xlen(work: Work, key: bytes) -> Reply:
    """Return the number of entries."""
    return await work.read(reads.count(work.commands, key, STREAM, _ENTRIES))


def _bound(word: bytes, *, is_end: bool) -> int:
    """Return the first or the last id of a range. A word that begins with `(` is excluded."""
    if word in (b"-", b"+"):
        return 0 if word == b"-" else _ID_MAX
    entry_id = _id_of(word.removeprefix(b"("), _SEQUENCES - 1 if is_end else 0)
    if word.startswith(b"("):
        entry_id += -1 if is_end else 1
    if not 0 <= entry_id <= _ID_MAX:
        raise ReplyError(f"ERR invalid {'end' if is_end else 'start'} ID for the interval")
    return entry_id


async def xrange(work: Work, key: bytes, first: bytes, last: bytes, *rest: bytes, desc: bool = False) -> Reply:
    """Return the entries in a range of ids. In descending order, `first` is the highest."""
    low, high = _bound(last if desc else first, is_end=False), _bound(first if desc else last, is_end=True)
    options = options_of(rest, (), (b"COUNT",))
    count = integer(options[b"COUNT"]) if options else None
    if count is not None and count <= 0:
        return [] if await _last_id(work, key) is None else NoArray()
    return await _entries(work, key, Window(_member(low), _member(high) + b"\0", 0, count, desc))


async def xread(work: Work, first: bytes, second: bytes, third: bytes, *more: bytes) -> Outcome:
    """Return the entries after an id for each of several streams; with BLOCK, wait for one."""
    words = first, second, third, *more
    start = next((index for index in range(0, len(words), 2) if words[index].upper() == b"STREAMS"), len(words))
    options, named = options_of(words[:start], (), (b"COUNT", b"BLOCK")), words[start + 1 :]
    count = max(0, integer(options.get(b"COUNT", b"0"))) or None
    if (wait_ms := integer(options.get(b"BLOCK", b"0"))) < 0:
        raise ReplyError("ERR timeout is negative")
    if not named or len(named) % 2:
        raise ReplyError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    keys = list(map((await work.database()).key_of, named[: len(named) // 2]))
    if b"BLOCK" not in options:
        work.isolate_reads(keys)
    after = [(key, await _start(work, key, word)) for key, word in zip(keys, named[len(keys) :], strict=True)]
    attempt = partial(_read_after, after, count)
    if b"BLOCK" not in options:
        return await attempt(work) or NoArray()
    return Blocked(keys, attempt, min(wait_ms / 1000, TTL_MAX_S) or TTL_MAX_S)


async def _start(work: Work, key: bytes, word: bytes) -> int:
    """Return the id after which XREAD begins. As in Redis, an error about the key comes before one about the id."""
    last = None if _ID.fullmatch(word) else await _last_id(work, key)
    return last or 0 if word == b"$" else _id_of(word)


async def _read_after(after: Sequence[tuple[bytes, int]], count: int | None, work: Work) -> Reply:
    work.isolate_reads([key for key, _ in after])
    database, found = await work.database(), list[tuple[bytes, Reply]]()
    for key, entry_id in after:
        if entries := await _entries(work, key, Window(_member(entry_id) + b"\0", stop=count)):
            found.append((key.removeprefix(database.prefix), entries))
    by_name: Mapping[bytes, Reply] = dict(found)
    return (by_name if work.protocol == 3 else found) or None
