"""The gateway's handlers for Redis lists, such as LPUSH and BLPOP. Items are stored like strings.

A plain pop or move is one write without a read (`gimmal.client.pops`), so many workers on one list do not conflict. In
a transaction it reads the items and trims the list, because its commit could not return large items.
"""

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

from gimmal.client.collections import lists, reads
from gimmal.client.collections.reads import MemberRange
from gimmal.client.collections.searches import Search
from gimmal.client.pops import list_pops
from gimmal.gateway.arguments import (
    WRONG_TYPE,
    at_least,
    end_and_count,
    integer,
    options_of,
    string_of,
    strings_of,
    value_of,
    wait_seconds,
)
from gimmal.gateway.context import CommandContext
from gimmal.gateway.execution import while_connected
from gimmal.gateway.handlers.members import in_parts
from gimmal.gateway.known_clients import (
    NOTICES_PAUSE_WITHIN_S,
    await_end_of_pause,
    await_room_for_result,
    is_pop_of_celery,
)
from gimmal.gateway.outcomes import Outcome, Writes, then
from gimmal.gateway.resp import OK, NoArray, Reply, ReplyError
from gimmal.store.collection import LIST
from gimmal.store.lists import push_command
from gimmal.types import Command
from gimmal.version import OLDEST_LEVEL
from gimmal.wire import limits


def _one_of(argument: bytes, *choices: str) -> Any:
    if (text := argument.upper().decode(errors="replace")) not in choices:
        raise ReplyError(f"ERR syntax error: expected {' or '.join(choices)}")
    return text


def _end(argument: bytes) -> Any:
    return _one_of(argument, "LEFT", "RIGHT")


def _element(context: CommandContext, key: object, item: bytes) -> bytes | None:
    """Return a stored item as a Redis string. A pop calls this itself, to push back an item that cannot be one."""
    return string_of(reads.item_value(context.values, key, item))


async def _at_end(context: CommandContext, key: bytes, count: int, *, is_right: bool) -> list[bytes]:
    """Return the items that a pop or move in a transaction takes."""
    _, items = await context.read_items(key, LIST, MemberRange(stop=count, is_reverse=is_right))
    if items:
        context.on_pop()
    return items


def _dropping(key: bytes, count: int, *, is_right: bool) -> Command:
    return lists.ltrim(key, 0, -count - 1) if is_right else lists.ltrim(key, count, -1)


async def _take(context: CommandContext, keys: Sequence[bytes], attempt: list_pops.Attempt, wait_s: float) -> Any:
    """Run a plain pop or move. Return (key, elements) of the first list with items, or None."""
    names = list_pops.names_of(keys)

    async def when_ready() -> Any:
        until_s = time.monotonic() + wait_s
        if not await await_room_for_result(context, keys, until_s):
            return None
        return await context.connection.run(
            list_pops.when_ready(context.commands, names, attempt, until_s - time.monotonic())
        )

    if wait_s:
        found = await while_connected(context, when_ready())
    else:
        found = await context.connection.run(list_pops.from_first(context.commands, names, attempt))
    if found:
        context.on_pop()
    return found


async def _pop(
    context: CommandContext, keys: Sequence[bytes], count: int, wait_s: float, *, is_right: bool
) -> tuple[bytes | None, list[Reply], list[Command]]:
    """Return the name of the first list with items, up to `count` of them, and the writes that are still needed."""
    database = await context.database()
    if context.is_plain:
        attempt = partial(list_pops.pop, context.commands, partial(_element, context), count=count, is_right=is_right)
        if found := await _take(context, keys, attempt, wait_s):
            return database.name_of(found[0]), found[1], []
        return None, [], []
    for key in keys:
        if items := await _at_end(context, key, count, is_right=is_right):
            elements: list[Reply] = [_element(context, key, item) for item in items]
            return database.name_of(key), elements, [_dropping(key, len(items), is_right=is_right)]
    return None, [], []


# -- pushes and pops --------------------------------------------------------------------------------------------


async def push(
    context: CommandContext, key: bytes, element: bytes, *more: bytes, is_right: bool, xx: bool = False
) -> Outcome:
    """Add items at one end and return the new length."""
    items = map(value_of, (element, *more))
    return in_parts(lists.push(context.values, key, items, is_right=is_right, xx=xx, ttl=None))


async def pop(context: CommandContext, key: bytes, count: bytes | None = None, *, is_right: bool) -> Outcome:
    """Remove and return one item, or an array of up to `count`."""
    wanted = 1 if count is None else at_least(0, count, "value")
    if not wanted:
        return [] if await context.count_members(key, LIST) else NoArray()
    _, elements, commands = await _pop(context, [key], wanted, 0.0, is_right=is_right)
    return then(next(iter(elements), None) if count is None else elements or NoArray(), *commands)


async def bpop(context: CommandContext, key: bytes, second: bytes, *more: bytes, is_right: bool) -> Outcome:
    """Wait for an item of one of several lists, and return its key with it. The last argument is the timeout."""
    arguments = [key, second, *more]
    keys, wait_s = arguments[:-1], wait_seconds(arguments[-1])
    if is_right and context.is_plain and is_pop_of_celery(keys, wait_s):
        return await _pop_for_celery(context, keys, wait_s)
    name, elements, commands = await _pop(context, keys, 1, wait_s, is_right=is_right)
    return then([name, *elements] if elements else NoArray(), *commands)


async def _pop_for_celery(context: CommandContext, keys: Sequence[bytes], wait_s: float) -> Reply:
    """Wait in steps, because a pause after an outage can begin meanwhile."""
    while wait_s > 0 and not await await_end_of_pause(context.connection):
        name, elements, _ = await _pop(context, keys, 1, min(wait_s, NOTICES_PAUSE_WITHIN_S), is_right=True)
        if elements:
            return [name, *elements]
        wait_s -= NOTICES_PAUSE_WITHIN_S
    return NoArray()


async def lmpop(context: CommandContext, key_count: bytes, key: bytes, second: bytes, *more: bytes) -> Outcome:
    """Return the first of several keys that has items, and an array of those that are removed."""
    return await _pop_many(context, (key_count, key, second, *more), None)


async def blmpop(
    context: CommandContext, timeout: bytes, key_count: bytes, key: bytes, second: bytes, *more: bytes
) -> Outcome:
    """Wait for items; otherwise as LMPOP."""
    return await _pop_many(context, (key_count, key, second, *more), timeout)


async def _pop_many(context: CommandContext, arguments: tuple[bytes, ...], timeout: bytes | None) -> Outcome:
    keys, rest = await context.counted_keys(*arguments)
    end, count = end_and_count(rest, b"LEFT", b"RIGHT")
    wait_s = 0.0 if timeout is None else wait_seconds(timeout)
    name, elements, commands = await _pop(context, keys, count, wait_s, is_right=end == b"RIGHT")
    return then([name, elements] if elements else NoArray(), *commands)


# -- moves ------------------------------------------------------------------------------------------------------


async def lmove(context: CommandContext, source: bytes, destination: bytes, src: bytes, dest: bytes) -> Outcome:
    """Move an item from one end of a list to one end of another, and return it."""
    return await _move(context, source, destination, _end(src), _end(dest), 0.0)


async def blmove(
    context: CommandContext, source: bytes, destination: bytes, src: bytes, dest: bytes, timeout: bytes
) -> Outcome:
    """Wait for an item; otherwise as LMOVE."""
    return await _move(context, source, destination, _end(src), _end(dest), wait_seconds(timeout))


async def rpoplpush(context: CommandContext, source: bytes, destination: bytes) -> Outcome:
    """Move the last item of a list to the left end of another, and return it."""
    return await _move(context, source, destination, "RIGHT", "LEFT", 0.0)


async def brpoplpush(context: CommandContext, source: bytes, destination: bytes, timeout: bytes) -> Outcome:
    """Wait for an item; otherwise as RPOPLPUSH."""
    return await _move(context, source, destination, "RIGHT", "LEFT", wait_seconds(timeout))


async def _move(
    context: CommandContext, source: bytes, destination: bytes, src: str, dest: str, wait_s: float
) -> Outcome:
    if context.is_plain:
        decode = partial(_element, context)
        attempt = list_pops.mover(context.commands, decode, destination, src, dest, cache=context.is_cache(destination))
        found = await _take(context, [source], attempt, wait_s)
        element: Reply = found[1][0] if found else NoArray() if wait_s else None
        return element
    items = await _at_end(context, source, 1, is_right=src == "RIGHT")
    if not items:
        return None
    if await context.read(reads.kind_of(context.commands, destination)) not in (None, LIST):
        raise ReplyError(WRONG_TYPE)
    # In this order, a list that is rotated never becomes empty, and so keeps its expiry time.
    push = push_command(destination, items, is_right=dest == "RIGHT")
    return then(_element(context, source, items[0]), push, _dropping(source, 1, is_right=src == "RIGHT"))


# -- any place of a list ----------------------------------------------------------------------------------------


async def lrange(context: CommandContext, key: bytes, first: bytes, last: bytes) -> list[bytes | None]:
    """Return the items in a range of indexes."""
    member_range = reads.by_rank(integer(first), integer(last))
    _, items = await context.read_items(key, LIST, member_range)
    return strings_of(reads.item_values(context.values, key, items))


async def lindex(context: CommandContext, key: bytes, index: bytes) -> Reply:
    """Return the item at an index."""
    return string_of(await context.read(lists.lindex(context.commands, context.values, key, integer(index), None)))


def _search(context: CommandContext, key: bytes, element: bytes) -> Search:
    """The level makes no difference for a string."""
    return Search(context.commands, context.values, key, value_of(element), lambda: OLDEST_LEVEL)


async def lpos(context: CommandContext, key: bytes, element: bytes, *rest: bytes) -> Reply:
    """Return the index of an item, or with COUNT an array of indexes."""
    options = options_of(rest, (), (b"RANK", b"COUNT", b"MAXLEN"))
    rank, count, maxlen = (
        integer(options[name]) if name in options else None for name in (b"RANK", b"COUNT", b"MAXLEN")
    )
    if rank == 0:
        raise ReplyError(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
            "or use negative to start from the end of the list"
        )
    search = _search(context, key, element).lpos(rank=rank, count=count, maxlen=maxlen)
    found: Reply = await context.read(search)
    return found


async def lset(context: CommandContext, key: bytes, index: bytes, element: bytes) -> Outcome:
    """Replace the item at an index."""
    context.isolate()
    length = await context.count_members(key, LIST)
    if not length:
        raise ReplyError("ERR no such key")
    if not -length <= integer(index) < length:
        raise ReplyError("ERR index out of range")
    return then(OK, lists.lset(context.values, key, integer(index), value_of(element)))


async def linsert(context: CommandContext, key: bytes, where: bytes, pivot: bytes, element: bytes) -> Outcome:
    """Add an item beside another, and return the new length; -1 without that item, 0 without the key."""
    side = _one_of(where, "BEFORE", "AFTER")
    return Writes([_search(context, key, pivot).insertion(side, value_of(element))])


async def lrem(context: CommandContext, key: bytes, count: bytes, element: bytes) -> Outcome:
    """Remove equal items and return their number."""
    command = _search(context, key, element).removal(max(integer(count), -limits.INTEGER_MAX))
    if context.is_plain:
        return await context.connection.run(lists.remove_all(context.commands, command))
    return Writes([command], _removed_count, may_remove_job=True)


def _removed_count(results: Sequence[Any]) -> int:
    ((_work, count),) = results
    return int(count)


async def ltrim(context: CommandContext, key: bytes, first: bytes, last: bytes) -> Outcome:
    """Keep only the items in a range of indexes."""
    command = lists.ltrim(key, integer(first), integer(last))
    if not context.is_plain:
        # A trim after a push only caps a list.
        return Writes([command], lambda _: OK, may_remove_job=not context.written)
    await context.connection.run(lists.trim_all(context.commands, command))
    return OK
