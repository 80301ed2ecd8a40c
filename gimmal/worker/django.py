"""Does for the jobs of a Django application what Django does for its requests. Without Django, it does nothing.

Django keeps one database connection for each thread. It closes those that are broken or too old only when a request
starts or ends. So a thread that only runs jobs would keep a broken connection for ever.
"""

import os
import sys
from collections.abc import Awaitable, Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_async_jobs: list[None] = []  # one item for each that is running


def set_up() -> None:
    """Load Django's applications if the environment names its settings, so that the jobs can import models."""
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django"):
        import_module("django").setup()


def _is_used() -> bool:
    return "django.conf" in sys.modules and sys.modules["django.conf"].settings.configured


def _connections() -> Any:
    """Return the connections of the current thread."""
    return import_module("django.db").connections.all(initialized_only=True)


def close_connections() -> None:
    """Close the connections that the import of the application has opened in this thread, which runs no job."""
    for connection in _connections() if _is_used() else ():
        connection.close()


def _close_old_connections() -> None:
    for connection in _connections():
        connection.close_if_unusable_or_obsolete()


def cleaning_up(function: Callable[P, T]) -> Callable[P, T]:
    """Return a function that also cleans up the connections of its thread, before and after the call."""

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        _close_old_connections()
        try:
            return function(*args, **kwargs)
        finally:
            _close_old_connections()

    return call if _is_used() else function


def _close_shared_connections() -> None:
    """Clean up the one thread in which Django runs the queries of all coroutines.

    While another job runs, a connection that works stays open, because that job may be reading from a cursor.
    """
    for connection in _connections():
        is_broken = connection.connection is not None and connection.errors_occurred and not connection.is_usable()
        if is_broken or not _async_jobs:
            connection.close_if_unusable_or_obsolete()


def cleaning_up_async(function: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
    """Do the same as `cleaning_up` for a coroutine function."""
    if not _is_used():
        return function
    clean_up = import_module("asgiref.sync").sync_to_async(_close_shared_connections)

    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        await clean_up()
        _async_jobs.append(None)
        try:
            return await function(*args, **kwargs)
        finally:
            _async_jobs.pop()
            await clean_up()

    return call
