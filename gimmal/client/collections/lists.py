"""Builds the client's commands for lists, such as push, insert and trim. Pops and moves are in `gimmal.client.pops`.

A client sends each write as a call, and a transaction as a step. Invalid arguments raise an error before anything is
sent.
"""

from collections.abc import Iterable
from typing import Any, Literal, TypeAlias

from gimmal.client.calls.commands import Commands, encode_key, new_ttl_to_ms
from gimmal.client.calls.flows import Flow
from gimmal.client.calls.numbers import integer
from gimmal.client.collections.reads import MemberRange, by_rank, item_value
from gimmal.client.core.calls import Call
from gimmal.client.values.encoding import Values
from gimmal.errors import InvalidArgument, TooLarge
from gimmal.store import lists, logs, members
from gimmal.store.collection import LIST
from gimmal.store.lists import Push
from gimmal.types import Command
from gimmal.wire import limits

End: TypeAlias = Literal["LEFT", "RIGHT", "left", "right"]
Side: TypeAlias = Literal["BEFORE", "AFTER", "before", "after"]


def is_right(what: str, end: object) -> bool:
    """Return whether an argument names the right end of a list."""
    return _is_second(what, end, "LEFT", "RIGHT")


def _is_second(what: str, word: object, first: str, second: str) -> bool:
    if not isinstance(word, str) or word.upper() not in (first, second):
        raise InvalidArgument(f"{what} must be {first!r} or {second!r}, not {word!r}")
    return word.upper() == second


def _checked_size(items: tuple[bytes, ...]) -> tuple[bytes, ...]:
    if (size_bytes := sum(map(len, items))) > limits.SET_MANY_BYTES_MAX:
        raise TooLarge(f"the items take {size_bytes} bytes: the maximum for one write is {limits.SET_MANY_BYTES_MAX}")
    return items


# -- writes -------------------------------------------------------------------------------------------------------


def push(values: Values, key: object, items: Iterable[Any], *, is_right: bool, xx: bool, ttl: object) -> Command:
    """Return the write that adds items at one end. `parts_of` checks its size."""
    stored = tuple([values.encode(item) for item in items])
    return lists.push_command(
        encode_key(key), stored, ttl_ms=new_ttl_to_ms(ttl), is_right=is_right, must_exist=bool(xx)
    )


def at_offset(command: Command, offset: object) -> Command:
    """Return the write that does a `push` at the right end, without the items before the list's next offset."""
    pushed = Push(command)
    if pushed.must_exist:
        raise InvalidArgument("xx and offset cannot be combined: an offset above 0 already needs the list to exist")
    return logs.APPEND, pushed.key, pushed.items, pushed.ttl_ms, integer("offset", offset, 0)


def lset(values: Values, key: object, index: object, item: Any) -> Command:
    """Return the write that replaces an item."""
    return lists.REPLACE, encode_key(key), integer("index", index), values.encode(item)


def insertion(key: bytes, pivot: bytes, item: bytes, where: object) -> Command:
    """Return the write that adds a stored item beside another."""
    return lists.INSERT, key, *_checked_size((pivot, item)), _is_second("where", where, "BEFORE", "AFTER")


def ltrim(key: object, start: object, end: object) -> Command:
    """Return the write that keeps a range. `trim_all` sends it."""
    return lists.TRIM, encode_key(key), integer("start", start), integer("end", end)


def remove_all(commands: Commands, command: Command) -> Flow[int]:
    """Send a REMOVE until it has removed all its items, and return their number."""
    code, key, item, count, *options = command
    total = 0
    while True:
        left = left_of(count, total)
        work, removed = yield commands.one((code, key, item, left, *options))
        total += int(removed)
        if work < limits.REMOVAL_WORK_MAX or removed == abs(left):
            return total


def left_of(count: int, removed: int) -> int:
    """Return the count of a REMOVE that goes on after some items."""
    return count + removed if count < 0 else count and count - removed


def trim_all(commands: Commands, command: Command) -> Flow[None]:
    """Send a TRIM until it has removed all its items."""
    code, key, start, end = command
    while True:
        work, left, right = yield commands.one((code, key, start, end))
        if work < limits.REMOVAL_WORK_MAX:
            return
        start, end = (index + right if index < 0 else index - left for index in (start, end))


# -- reads --------------------------------------------------------------------------------------------------------


def lindex(commands: Commands, values: Values, key: object, index: object, default: Any) -> Call[Any]:
    """Return the call for one item."""

    def decode(results: list[Any]) -> Any:
        _, _, items = results[0]
        return item_value(values, key, items[0]) if items else default

    member_range = by_rank(index, index, names=("index", "index"))
    return commands.one(members.range_command(encode_key(key), LIST, member_range, limit=1), decode)


def first_items(commands: Commands, key: bytes, count: int, *, is_right: bool) -> Call[tuple[bytes, ...]]:
    """Return the call for up to `count` stored items from one end inwards: as many as fit into a page."""

    def decode(results: list[Any]) -> tuple[bytes, ...]:
        ((_, _, items),) = results
        return tuple(items)

    member_range = MemberRange(stop=count, is_reverse=is_right)
    return commands.one(members.range_command(key, LIST, member_range, limit=count), decode)
