"""Takes items from the ends of lists: pops, moves, and the wait for an item. Decision 0042 has the reasons.

Each item goes to one caller, also if a write is sent again. Small items take one write. Large ones are read first, and
then removed unless another caller was faster.
"""

import logging
import math
import os
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeAlias, TypeVar

from gimmal.client.collections.lists import first_items, is_right
from gimmal.client.collections.reads import item_value
from gimmal.client.collections.writes import item_portions
from gimmal.client.commands import Commands, Key, encode_key
from gimmal.client.core.calls import Call
from gimmal.client.flows import BackgroundStep, Flow
from gimmal.client.keys.watch import KEYS_MAX, KeyWatch, wait_for_records
from gimmal.client.numbers import integer, seconds
from gimmal.client.transactions.commit import commit
from gimmal.client.values import Values
from gimmal.errors import Conflict, GimmalError, InvalidArgument, OperationTimeout, Unavailable
from gimmal.store import lists
from gimmal.store.transactions.commands import ID_BYTES
from gimmal.wire import limits
from gimmal.wire.codec import unpack_tree

T = TypeVar("T")

Decode: TypeAlias = Callable[[Key, bytes], Any]
"""Returns the value of a stored item of a key."""

Attempt: TypeAlias = Callable[[Key], Flow[list[Any]]]
"""Takes items from a list, and returns them; none if it is empty."""

logger = logging.getLogger("gimmal.client")


def decoder(values: Values) -> Decode:
    """Return the `Decode` of a client."""
    return partial(item_value, values)


def count_of(count: object) -> int:
    """Return how many items a pop takes at most."""
    return 1 if count is None else integer("count", count, 1)


def result_of(items: list[Any], count: object) -> Any:
    """Return the result of a pop, as redis-py has it: None without items, and a list only with a `count`."""
    return None if not items else items[0] if count is None else items


def _was_not_applied(error: GimmalError) -> bool:
    return not error.maybe_applied if isinstance(error, OperationTimeout) else isinstance(error, Unavailable)


# -- pops ---------------------------------------------------------------------------------------------------------


def pop(commands: Commands, decode: Decode, key: Key, *, count: int, is_right: bool) -> Flow[list[Any]]:
    """Remove up to `count` items at one end, and return them. After an error or an interrupt, they are pushed back."""
    return _Pop(commands, encode_key(key), is_right=is_right).run(count, partial(decode, key))


class _Pop:
    """One pop, and the items that it has removed so far."""

    def __init__(self, commands: Commands, key: bytes, *, is_right: bool) -> None:
        self._commands = commands
        self._key = key
        self._is_right = is_right
        self._items: list[bytes] = []
        self._ttl_ms = 0
        self._interrupt: BaseException | None = None

    def run(self, count: int, decode: Callable[[bytes], Any]) -> Flow[list[Any]]:
        try:
            has_more = True
            while has_more and len(self._items) < count:
                has_more = yield from self._remove(min(count - len(self._items), limits.MEMBERS_MAX))
                self._raise_interrupt()
            return list(map(decode, self._items))
        except GeneratorExit:
            raise
        except BaseException:
            yield from self._push_back()
            self._raise_interrupt()
            raise

    def _raise_interrupt(self) -> None:
        if self._interrupt is not None:
            raise self._interrupt

    def _remove(self, count: int) -> Flow[bool]:
        """Try to remove items. Return whether the list has more."""
        commands, key = self._commands, self._key
        reply = yield from self._write(commands.one((lists.POP, key, count, self._is_right)))
        if reply is not None:
            packed, left, self._ttl_ms = reply
            items = unpack_tree(packed)
        else:
            self._raise_interrupt()
            if not (items := (yield first_items(commands, key, count, is_right=self._is_right))):
                return False
            take = lists.TAKE, key, len(items), self._is_right, lists.digest_of_items(items)
            try:
                _, left, self._ttl_ms = yield from self._write(commands.one(take))
            except Conflict:
                return True
        self._items += items
        return bool(left)

    def _write(self, call: Call[T]) -> Flow[T]:
        """Return the result of a write, also after an interrupt: only the reply shows which items it has removed."""
        call.outlasts_interrupts = True
        started_at = time.monotonic()
        while True:
            try:
                result: T = yield call
            except (GeneratorExit, GimmalError):
                raise
            except BaseException as interrupt:
                self._interrupt = self._interrupt or interrupt
                if not call.first or time.monotonic() > started_at + call.timeout:
                    raise
            else:
                return result

    def _push_back(self) -> Flow[None]:
        """Restore the end of the list, and its time to live if the pop has deleted the key."""
        for items in item_portions(reversed(self._items), limits.PAGE_BYTES_MAX):
            push = lists.PUSH, self._key, items, self._ttl_ms, self._is_right, False
            try:
                yield from self._write(self._commands.one(push))
            except GimmalError as error:
                logger.warning("items of a failed pop may be lost: %d of key %r: %s", len(items), self._key, error)
                if _was_not_applied(error):
                    yield BackgroundStep(self._commands.one(push))


# -- moves --------------------------------------------------------------------------------------------------------


def mover(commands: Commands, decode: Decode, destination: Key, src: object, dest: object) -> Attempt:
    """Return the `Attempt` that atomically moves one item from the end `src` of a list to `dest` of another."""
    to_key, from_right, to_right = encode_key(destination), is_right("src", src), is_right("dest", dest)
    return partial(_move, commands, decode, to_key=to_key, from_right=from_right, to_right=to_right)


def _move(
    commands: Commands, decode: Decode, source: Key, *, to_key: bytes, from_right: bool, to_right: bool
) -> Flow[list[Any]]:
    from_key = encode_key(source)
    single = commands.one((lists.MOVE, from_key, to_key, from_right, to_right))
    if single.parts[0][0] == commands.part((lists.MOVE, to_key))[0] and (moved := (yield single)) is not None:
        return [decode(source, item) for item in moved]
    while items := (yield first_items(commands, from_key, 1, is_right=from_right)):
        take = commands.part((lists.TAKE, from_key, 1, from_right, lists.digest_of_items(items)))
        push = commands.part((lists.PUSH, to_key, items, 0, to_right, False))
        # A list that is rotated must not become empty, or it would lose its time to live.
        steps = [take, push] if from_key != to_key else [push, take] if from_right != to_right else []
        try:
            yield from commit(steps, partial(os.urandom, ID_BYTES))
        except Conflict:
            continue  # another caller has taken the item
        return [decode(source, items[0])]
    return []


# -- several lists, and waiting -----------------------------------------------------------------------------------


def names_of(keys: Key | Iterable[Key]) -> list[Key]:
    """Return the lists of a pop that takes one key or several."""
    names = [keys] if isinstance(keys, str | bytes) else list(keys)
    for name in names:
        encode_key(name)
    if not 0 < len(names) <= KEYS_MAX:
        raise InvalidArgument(f"a pop has 1 to {KEYS_MAX} keys, this one {len(names)}")
    return names


def wait_s_of(timeout: object) -> float:
    """Return the seconds that a blocking call waits for an item."""
    wait_s = math.inf if timeout is None else seconds("timeout", timeout, may_be_infinite=True)
    if not wait_s:  # in Redis that is no limit, and in other calls of this client no wait
        raise InvalidArgument("timeout=0 is ambiguous: use None to wait for ever, or the call that does not block")
    return wait_s


def from_first(commands: Commands, keys: list[Key], attempt: Attempt) -> Flow[tuple[Key, list[Any]] | None]:
    """Return the first list that has items, and those that `attempt` has taken from it; None if all are empty."""
    if len(keys) > 1:  # one read is cheaper than a write to each empty list
        records = yield from wait_for_records(commands, dict.fromkeys(keys, 0), 0.0)
        keys = [key for key in keys if records.get(key) is not None]
    for key in keys:
        if items := (yield from attempt(key)):
            return key, items
    return None


def when_ready(
    commands: Commands, keys: list[Key], attempt: Attempt, wait_s: float
) -> Flow[tuple[Key, list[Any]] | None]:
    """As `from_first`, but wait for an item, also while the cluster is unavailable.

    The end of the wait interrupts no attempt. So run this flow without a deadline of its own.
    """
    until = time.monotonic() + wait_s
    while True:
        try:
            if (found := (yield from from_first(commands, keys, attempt))) is not None:
                return found
        except GimmalError as error:
            if not _was_not_applied(error) or time.monotonic() >= until:
                raise
        left_s = until - time.monotonic()
        if left_s <= 0 or not (yield from KeyWatch(commands, dict.fromkeys(keys, 0), left_s).next_changes()):
            return None
