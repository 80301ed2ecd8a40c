"""`gimmal dashboard`: the live page on a user's machine, with buttons that act through the user's own client.

The nodes check the permissions of that client. This module keeps everyone else from using it:

- It listens on loopback, and each path begins with a random token. A cookie would also go to other ports of this host.
- A request must name loopback as its host, against DNS rebinding, and must not come from the page of another origin.
- Only a POST changes something.
"""

import asyncio
import re
import secrets
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from gimmal.client.low_level import LowLevelClient
from gimmal.client.sync.client import Client
from gimmal.client.sync.queue import Queue
from gimmal.monitoring.cluster_view import ClusterView
from gimmal.monitoring.http_server import HttpError, Request, Response, listen, serve
from gimmal.monitoring.queue_view import ClientThreads, Selection, jobs, overview
from gimmal.monitoring.routes import on_queue, page_handlers

_THREADS: Final = 8  # so that a click does not wait behind reads of a partition that is down
_OWN_HOST: Final = re.compile(r"(127\.0\.0\.1|localhost)(:[0-9]+)?")  # an SSH tunnel may have another port
_ACTIONS: Final[dict[str, Callable[[Queue, Selection], Any]]] = {
    "retry": lambda queue, wanted: queue.retry(wanted.id, wanted.group),
    "delete": lambda queue, wanted: queue.delete_dead_letter(wanted.id, wanted.group),
    "cancel": lambda queue, wanted: queue.cancel(wanted.id),
    "cancel-running": lambda queue, wanted: queue.cancel(wanted.id, running=True),
    "retry-all": lambda queue, wanted: queue.redrive(group=wanted.group),
    "delete-all": lambda queue, wanted: queue.purge_dead_letters(wanted.group),
    "pause": lambda queue, _: queue.pause(),
    "resume": lambda queue, _: queue.resume(),
}


class Dashboard:
    """Listens at `url` from its creation on. Raises ConfigError if the port is in use."""

    def __init__(self, db: Client, port: int) -> None:
        self._listener = listen(f"127.0.0.1:{port}", "--port")
        self._token = secrets.token_hex(24)
        _, port = self._listener.getsockname()
        self.url = f"http://127.0.0.1:{port}/{self._token}/"
        self._core = LowLevelClient(db).core
        self._cluster = ClusterView(lambda: None, self._core.address_book.address_of)  # the key is in the environment
        self._client = ClientThreads(lambda: db, _THREADS)
        self._handlers = page_handlers(self._client, self._nodes, partial(self._client.run, overview))
        self._handlers["POST", "/api/jobs"] = on_queue(self._client, jobs)
        for name, action in _ACTIONS.items():
            self._handlers["POST", f"/api/{name}"] = on_queue(self._client, action)

    def run(self) -> None:
        """Serve until the process is interrupted."""
        asyncio.run(serve(self._listener, self._respond))

    async def _respond(self, request: Request) -> Response:
        token, slash, path = request.path[1:].partition("/")
        host = request.headers.get("host", "")
        is_own = _OWN_HOST.fullmatch(host) and request.headers.get("origin") in (None, f"http://{host}")
        if not (is_own and secrets.compare_digest(token, self._token)):
            raise HttpError(HTTPStatus.FORBIDDEN, "access denied: open the URL that gimmal dashboard has printed")
        handler = self._handlers.get((request.method, slash + path))
        if handler is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "unknown path or method: the URL of the page ends with a slash")
        return await handler(request)

    async def _nodes(self) -> Any:
        await self._client.run(Client.cluster)  # renews the table
        return await self._cluster.describe(self._core.table, {})
