# Generated from aio/pages.py by `python tools/unasync.py`. Change that file, not this one.
"""The iterator of watches and scans, for threads."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Generic, Self, TypeAlias, TypeVar

from gimmal.errors import GimmalError

T = TypeVar("T")

Page: TypeAlias = Iterable[T] | None
"""The next items, or None at the end."""


class Pages(Generic[T]):
    """Iterates over the items of the pages that `fetch` returns.

    An error of gimmal ends the iteration. But if a step is only interrupted, for example by a timeout that the caller
    has put around it, the next step fetches the page again. A generator would end there without a sign.
    """

    def __init__(self, fetch: Callable[[], Page[T]]) -> None:
        self._fetch = fetch
        self._items: deque[T] = deque()
        self._is_over = self._is_fetching = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        while not self._items:
            if self._is_over:
                raise StopIteration
            if self._is_fetching:
                raise RuntimeError("another thread is already waiting for the next item of this iterator")
            try:
                self._is_fetching = True
                page = self._fetch()
            except GimmalError:
                self._is_over = True
                raise
            finally:
                self._is_fetching = False
            self._is_over = page is None
            self._items.extend(page or ())
        return self._items.popleft()

    def close(self) -> None:
        """End the iteration."""
        self._items.clear()
        self._is_over = True
