"""Commands on lists. Items are stored as the values of strings are."""

import asyncio
import math
from functools import partial
from typing import Any, Final

from gimmal import errors
from gimmal.client import pops
from gimmal.client.collections import lists
from gimmal.client.commands import Key
from gimmal.gateway.connection import Connection
from gimmal.gateway.resp import OK, NoArray, Reply, ReplyError
from gimmal.gateway.words import TTL_MAX_S, integer, options_of, score, value_of, word_of

_SYNTAX_ERROR: Final = "ERR syntax error"


def _one_of(word: bytes, *choices: str) -> Any:
    if (text := word.upper().decode(errors="replace")) not in choices:
        raise ReplyError(f"{_SYNTAX_ERROR}: expected {' or '.join(choices)}")
    return text


def _end(word: bytes) -> Any:
    return _one_of(word, "LEFT", "RIGHT")


def _at_least(low: int, word: bytes, what: str) -> int:
    if (number := integer(word)) < low:
        raise ReplyError(f"ERR {what} is out of range, must be {'positive' if low == 0 else 'greater than 0'}")
    return number


def _wait_s(word: bytes) -> float:
    seconds = score(word, "ERR timeout is not a float or out of range")
    if seconds < 0:
        raise ReplyError("ERR timeout is negative")
    return seconds if 0 < seconds <= TTL_MAX_S else math.inf


def _decoder(connection: Connection) -> pops.Decode:
    """A pop makes the words itself, so that it pushes back an item that has none."""
    decode = pops.decoder(connection.db._values)
    return lambda key, data: word_of(decode(key, data))


def _popper(connection: Connection, count: int, *, is_right: bool) -> pops.Attempt:
    return partial(pops.pop, connection.db._commands, _decoder(connection), count=count, is_right=is_right)


async def _take(connection: Connection, keys: list[Key], attempt: pops.Attempt, wait_s: float) -> Any:
    """Return (key, words) of the first list with items, or None. A wait ends when the client closes the connection."""
    db, keys = connection.db, pops.names_of(keys)
    if not wait_s or connection.is_in_batch:
        return await db._run_pages(pops.from_first(db._commands, keys, attempt), None)
    taking = asyncio.ensure_future(db._run_pages(pops.when_ready(db._commands, keys, attempt, wait_s), None))
    closing = asyncio.ensure_future(connection.input_ended.wait())
    try:
        await asyncio.wait([taking, closing], return_when=asyncio.FIRST_COMPLETED)
    finally:
        closing.cancel()
        taking.cancel()
        await asyncio.wait([taking])  # it pushes back what it has popped
    if taking.cancelled():
        connection.has_quit = True  # its later requests may depend on an item
        raise ReplyError("ERR the client has closed the connection during the wait")
    return taking.result()


# -- pushes and pops --------------------------------------------------------------------------------------------


async def push(
    connection: Connection, key: bytes, word: bytes, *more: bytes, is_right: bool, xx: bool = False
) -> Reply:
    """Add items at one end and return the new length."""
    items = map(value_of, (word, *more))
    length: int = await connection.send(
        lists.push(connection.db._values, key, items, is_right=is_right, xx=xx, ttl=None)
    )
    return length


async def pop(connection: Connection, key: bytes, count: bytes | None = None, *, is_right: bool) -> Reply:
    """Remove and return one item, or an array of up to `count`."""
    wanted = 1 if count is None else _at_least(0, count, "value")
    if not wanted:
        return [] if await connection.db.llen(key) else NoArray()
    words: list[Reply] = await connection.db._run_pages(_popper(connection, wanted, is_right=is_right)(key), None)
    return next(iter(words), None) if count is None else words or NoArray()


async def bpop(connection: Connection, key: bytes, second: bytes, *more: bytes, is_right: bool) -> Reply:
    """Wait for an item of one of several lists, and return its key with it. The last argument is the timeout."""
    words = [key, second, *more]
    found = await _take(connection, [*words[:-1]], _popper(connection, 1, is_right=is_right), _wait_s(words[-1]))
    return NoArray() if found is None else [connection.database.name_of(found[0]), *found[1]]


async def lmpop(connection: Connection, key_count: bytes, key: bytes, second: bytes, *more: bytes) -> Reply:
    """Return the first of several keys that has items, and an array of those that are removed."""
    return await _pop_many(connection, (key_count, key, second, *more), 0.0)


async def blmpop(
    connection: Connection, timeout: bytes, key_count: bytes, key: bytes, second: bytes, *more: bytes
) -> Reply:
    """Wait for items; otherwise as LMPOP."""
    return await _pop_many(connection, (key_count, key, second, *more), _wait_s(timeout))


async def _pop_many(connection: Connection, words: tuple[bytes, ...], wait_s: float) -> Reply:
    end_at = 1 + _at_least(1, words[0], "numkeys")
    if end_at >= len(words):
        raise ReplyError(f"{_SYNTAX_ERROR}: expected LEFT or RIGHT after the keys")
    count = _at_least(1, options_of(words[end_at + 1 :], (), (b"COUNT",)).get(b"COUNT", b"1"), "count")
    attempt = _popper(connection, count, is_right=_end(words[end_at]) == "RIGHT")
    found = await _take(connection, list(map(connection.database.key_of, words[1:end_at])), attempt, wait_s)
    return NoArray() if found is None else [connection.database.name_of(found[0]), found[1]]


# -- moves ------------------------------------------------------------------------------------------------------


async def lmove(connection: Connection, source: bytes, destination: bytes, src: bytes, dest: bytes) -> Reply:
    """Move an item from one end of a list to one end of another, and return it."""
    return await _move(connection, source, destination, _end(src), _end(dest), 0.0)


async def blmove(
    connection: Connection, source: bytes, destination: bytes, src: bytes, dest: bytes, timeout: bytes
) -> Reply:
    """Wait for an item; otherwise as LMOVE."""
    return await _move(connection, source, destination, _end(src), _end(dest), _wait_s(timeout))


async def rpoplpush(connection: Connection, source: bytes, destination: bytes) -> Reply:
    """Move the last item of a list to the left end of another, and return it."""
    return await _move(connection, source, destination, "RIGHT", "LEFT", 0.0)


async def brpoplpush(connection: Connection, source: bytes, destination: bytes, timeout: bytes) -> Reply:
    """Wait for an item; otherwise as RPOPLPUSH."""
    return await _move(connection, source, destination, "RIGHT", "LEFT", _wait_s(timeout))


async def _move(connection: Connection, source: bytes, destination: bytes, src: str, dest: str, wait_s: float) -> Reply:
    attempt = pops.mover(connection.db._commands, _decoder(connection), destination, src, dest)
    found = await _take(connection, [source], attempt, wait_s)
    if found is None:
        return NoArray() if wait_s and not connection.is_in_batch else None
    word: Reply = found[1][0]
    return word


# -- any place of a list ----------------------------------------------------------------------------------------


async def llen(connection: Connection, key: bytes) -> Reply:
    """Return the number of items."""
    return await connection.db.llen(key)


async def lrange(connection: Connection, key: bytes, first: bytes, last: bytes) -> Reply:
    """Return the items in a range of indexes."""
    return [word_of(item) for item in await connection.db.lrange(key, integer(first), integer(last))]


async def lindex(connection: Connection, key: bytes, index: bytes) -> Reply:
    """Return the item at an index."""
    return word_of(await connection.db.lindex(key, integer(index)))


async def lpos(connection: Connection, key: bytes, word: bytes, *rest: bytes) -> Reply:
    """Return the index of an item, or with COUNT an array of indexes."""
    options = options_of(rest, (), (b"RANK", b"COUNT", b"MAXLEN"))
    rank, count, maxlen = (
        integer(options[name]) if name in options else None for name in (b"RANK", b"COUNT", b"MAXLEN")
    )
    found: Reply = await connection.db.lpos(key, value_of(word), rank, count, maxlen)
    return found


async def lset(connection: Connection, key: bytes, index: bytes, word: bytes) -> Reply:
    """Replace the item at an index."""
    call = connection.db._commands.one(lists.lset(connection.db._values, key, integer(index), value_of(word)))
    try:
        await connection.db._run(call, None)
    except errors.InvalidArgument:
        raise ReplyError("ERR index out of range" if await connection.db.exists(key) else "ERR no such key") from None
    return OK


async def linsert(connection: Connection, key: bytes, where: bytes, pivot: bytes, word: bytes) -> Reply:
    """Add an item beside another, and return the new length; -1 without that item, 0 without the key."""
    return await connection.db.linsert(key, _one_of(where, "BEFORE", "AFTER"), value_of(pivot), value_of(word))


async def lrem(connection: Connection, key: bytes, count: bytes, word: bytes) -> Reply:
    """Remove equal items and return their number."""
    return await connection.db.lrem(key, integer(count), value_of(word))


async def ltrim(connection: Connection, key: bytes, first: bytes, last: bytes) -> Reply:
    """Keep only the items in a range of indexes."""
    await connection.db.ltrim(key, integer(first), integer(last))
    return OK
