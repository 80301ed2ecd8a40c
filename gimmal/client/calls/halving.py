"""Divides a call on many keys whose values turn out to be too large for one request or reply.

The client never divides keys with one hash tag. This is for callers that need no atomicity, or that are inside a
transaction.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from gimmal.errors import TooLarge
from gimmal.wire import limits

_T = TypeVar("_T")


def pages_of(items: Sequence[_T], length: int) -> list[Sequence[_T]]:
    """Return consecutive slices with `length` items; the last may have fewer."""
    return [items[start : start + length] for start in range(0, len(items), length)]


class Pages(Generic[_T]):
    """The pages of a sequence, in order. Handle each one inside `halving`."""

    def __init__(self, items: Sequence[_T], length: int = limits.OPERATIONS_MAX) -> None:
        self._items = items
        self._length = length
        self._start = 0

    def __iter__(self) -> Iterator[Sequence[_T]]:
        while self._start < len(self._items):
            yield self._items[self._start : self._start + self._length]

    @contextmanager
    def halving(self) -> Iterator[None]:
        """Move on after the block. If it raises `TooLarge`, its items come again, in pages of half the length."""
        try:
            yield
        except TooLarge as error:
            self._length = min(self._length, len(self._items) - self._start) // 2
            if not self._length or type(error) is not TooLarge:  # a subclass concerns a whole transaction
                raise
        else:
            self._start += self._length


def in_pages(
    step: Callable[[Sequence[_T]], Any], items: Sequence[_T], length: int = limits.OPERATIONS_MAX
) -> list[Any]:
    """Call `step` with each of the `Pages`, and return its results."""
    pages, results = Pages(items, length), []
    for page in pages:
        with pages.halving():
            results.append(step(page))
    return results


def read_all(get_many: Callable[[Sequence[_T]], dict[_T, Any]], keys: Iterable[_T]) -> dict[_T, Any]:
    """Return what a client's `get_many` finds, however large the values are together."""
    found: dict[_T, Any] = {}
    for part in in_pages(get_many, list(keys)):
        found |= part
    return found


def delete_all(delete_many: Callable[[Sequence[_T]], int], keys: Iterable[_T]) -> int:
    """Return how many keys a client's `delete_many` has deleted, however many of them have one hash tag."""
    return sum(in_pages(delete_many, list(keys)))
