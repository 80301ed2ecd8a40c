"""One client for each URL in a process, for frameworks that create their objects in each thread or request."""

import os
from concurrent.futures import Future
from typing import Final

from gimmal.client.sync import Client
from gimmal.errors import NoRoute

_client_by_url: Final[dict[str, Client]] = {}
_attempt_by_url: Final[dict[str, Future[Client]]] = {}
os.register_at_fork(after_in_child=_attempt_by_url.clear)  # their threads are the parent's


def shared(url: str) -> Client:
    """Return the client of this process for a URL; connect at the first call, and after the client was closed.

    All threads may use it. After a fork, it connects again. It raises the errors of `gimmal.connect`.
    """
    return _open_client(url) or _connect(url)


def _open_client(url: str) -> Client | None:
    client = _client_by_url.get(url)
    return None if client is None or client.is_closed else client


def _connect(url: str) -> Client:
    """Connect, or wait for the thread that does. With a lock, each thread would wait for the timeouts of all others."""
    own = Future[Client]()
    attempt = _attempt_by_url.setdefault(url, own)
    if attempt is not own:
        return attempt.result()
    try:
        client = _client_by_url[url] = _open_client(url) or Client(url)
        own.set_result(client)
    except BaseException as error:
        own.set_exception(error if isinstance(error, Exception) else NoRoute("cannot connect: interrupted; retry"))
        raise
    finally:
        del _attempt_by_url[url]
    return client
