"""Detects a forgotten `await` on a read in an asyncio transaction, and makes it an error.

Python only warns about it. But without its `await`, `tx.check` protects nothing, and `if tx.exists(key)` is true.
"""

import inspect
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, TypeVar, cast

_Method = TypeVar("_Method", bound=Callable[..., Coroutine[Any, Any, Any]])


class StartedReads:
    """The coroutines of the reads of one attempt. A transaction for threads has none."""

    def __init__(self) -> None:
        self._reads: list[Coroutine[Any, Any, Any]] = []

    def add(self, read: Coroutine[Any, Any, Any]) -> None:
        """Add a read that has to end before the commit."""
        self._reads.append(read)

    def check_ended(self) -> None:
        """Raise TypeError if a read has not begun, or is still in progress."""
        for read in self._reads:
            if inspect.getcoroutinestate(read) != inspect.CORO_CLOSED:
                name = cast("Any", read).__name__
                raise TypeError(f"tx.{name}() was not awaited before the end of the transaction; nothing was applied")


def must_be_awaited(method: _Method) -> _Method:
    """Add the coroutines of a method to the `_started_reads` of its transaction."""

    @wraps(method)
    def start(transaction: Any, *arguments: Any, **options: Any) -> Any:
        read = method(transaction, *arguments, **options)
        transaction._started_reads.add(read)
        return read

    return cast("_Method", start)
