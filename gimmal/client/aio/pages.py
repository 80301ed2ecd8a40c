"""The iterator of watches and scans, for asyncio."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Generic, Self, TypeAlias, TypeVar

from gimmal.errors import GimmalError

T = TypeVar("T")

Page: TypeAlias = Iterable[T] | None
"""The next items, or None at the end."""


class AsyncPages(Generic[T]):
    """Iterates over the items of the pages that `fetch` returns.

    An error of gimmal ends the iteration. But if a step is only interrupted, for example by a timeout that the caller
    has put around it, the next step fetches the page again. A generator would end there without a sign.
    """

    def __init__(self, fetch: Callable[[], Awaitable[Page[T]]]) -> None:
        self._fetch = fetch
        self._items: deque[T] = deque()
        self._is_over = self._is_fetching = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self._items:
            if self._is_over:
                raise StopAsyncIteration
            if self._is_fetching:
                raise RuntimeError("another task is already waiting for the next item of this iterator")
            try:
                self._is_fetching = True
                page = await self._fetch()
            except GimmalError:
                self._is_over = True
                raise
            finally:
                self._is_fetching = False
            self._is_over = page is None
            self._items.extend(page or ())
        return self._items.popleft()

    async def aclose(self) -> None:
        """End the iteration."""
        self._items.clear()
        self._is_over = True
