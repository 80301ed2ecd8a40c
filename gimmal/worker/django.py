"""Does for the jobs of a Django application what Django does for its requests. Without Django, it does nothing.

Django keeps one database connection for each thread. It closes those that are broken or too old only when a request
starts or ends. So a thread that only runs jobs would keep a broken connection for ever.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Coroutine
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
    if not _is_used():
        return function

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        _close_old_connections()
        try:
            return function(*args, **kwargs)
        finally:
            _close_old_connections()

    return call


def _close_broken_connections() -> None:
    """Do the same as `_close_old_connections`, but ignore CONN_MAX_AGE."""
    for connection in _connections():
        close_at, connection.close_at = connection.close_at, None
        connection.close_if_unusable_or_obsolete()
        connection.close_at = close_at


def cleaning_up_async(function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Do the same as `cleaning_up` for a coroutine function.

    Django runs the queries of all coroutines in one thread, in the order of their arrival. So a job need not wait for
    its cleanup, which may be behind the slow query of another job. While any job runs, a connection that works stays
    open, because that job may be reading from a cursor.
    """
    if not _is_used():
        return function
    thread = import_module("asgiref.sync").SyncToAsync.single_thread_executor

    def clean_up() -> Any:
        return thread.submit(_close_broken_connections if _async_jobs else _close_old_connections)

    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        clean_up()
        _async_jobs.append(None)
        try:
            return await function(*args, **kwargs)
        except asyncio.CancelledError:
            # A query that hangs would block all later ones. If its job hangs with it, the process is replaced.
            await asyncio.wrap_future(clean_up())
            raise
        finally:
            _async_jobs.pop()
            clean_up()

    return call
