"""The HTTP endpoints of a node: metrics, health probes and the live page. Those below `/api` serve only the page."""

import asyncio
import json
import logging
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from gimmal.admin.readiness import why_not_in_sync, why_not_ready
from gimmal.client.options import NO_KEY, KeySource
from gimmal.client.sync.queue import Queue
from gimmal.monitoring import metrics
from gimmal.monitoring.cluster_view import ClusterView
from gimmal.monitoring.http_server import Handler, HttpError, Request, Response, listen, serve
from gimmal.monitoring.policy import Policy
from gimmal.monitoring.queue_view import ClientThreads, NodeClient, Selection, jobs, overview, selection_in
from gimmal.node.clocks import read_clocks
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.node.net.authenticator import AccessControl
from gimmal.types import NodeStatus

logger = logging.getLogger("gimmal.node")

_PROBES: Final = ("/healthz", "/readyz", "/syncz")
_REUSE_FACTOR: Final = 10
_REUSE_S_MAX: Final = 2.0


def open_http(
    config: NodeConfig, core: NodeCore, access: AccessControl | None
) -> Callable[[], Coroutine[None, None, None]]:
    """Listen on the HTTP address of a node, and return the service that serves it.

    Raises:
        ConfigError: the address is in use or not protected, or the password cannot be used.
    """
    assert config.http is not None, "the node serves HTTP"
    routes = Routes(config, core, access)
    listener = listen(config.http)
    logger.info("HTTP started: http://%s", config.http)
    return partial(serve, listener, routes.respond)


class Routes:
    """The handlers of all paths."""

    def __init__(self, config: NodeConfig, core: NodeCore, access: AccessControl | None) -> None:
        key: Callable[[], KeySource] = access.key_for_nodes if access is not None else lambda: NO_KEY
        self._config = config
        self._core = core
        self._policy = Policy(config, access)
        self._cluster = ClusterView(key)
        # With one thread, only one reply is in the memory of the node at a time.
        self._client = ClientThreads(NodeClient(config.advertise_client or config.client, key).connected, 1)
        self._handlers = page_handlers(self._client, self._nodes, self._groups)
        self._handlers |= {
            ("GET", "/healthz"): _constant(Response(b"alive\n")),
            ("GET", "/readyz"): partial(self._probe, why_not_ready),
            ("GET", "/syncz"): partial(self._probe, why_not_in_sync),
            ("GET", "/metrics"): _Shared(self._metrics),
            # The node reads with the key of the cluster, which the password must not lend to the monitoring system.
            ("POST", "/api/jobs"): on_queue(self._client, jobs) if access is None else _refuse_jobs,
        }

    async def respond(self, request: Request) -> Response:
        """Return the response to a request, or raise `HttpError`."""
        if request.path not in _PROBES:
            self._policy.check_viewer(request)
        handler = self._handlers.get(("GET" if request.method == "HEAD" else request.method, request.path))
        if handler is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "unknown path or method: GET /, /metrics, /healthz, /readyz, /syncz")
        return await handler(request)

    async def _probe(self, check: Callable[[NodeStatus], str], request: Request) -> Response:
        """Reply without the `why` of the status: it names other nodes, and probes need no password."""
        if problem := check(self._core.status(read_clocks())):
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, problem)
        return Response(b"serving\n")

    async def _metrics(self) -> Response:
        return Response(await metrics.render(self._core, self._config), metrics.MEDIA_TYPE)

    async def _nodes(self) -> Any:
        core = self._core
        return {"why": core.control.status_reason()} | await self._cluster.describe(
            core.data.table, core.status(read_clocks())
        )

    async def _groups(self) -> Any:
        if self._core.data.table is None:
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, self._core.control.status_reason())
        return await self._client.run(overview)


def page_handlers(
    client: ClientThreads, cluster: Callable[[], Awaitable[Any]], queues: Callable[[], Awaitable[Any]]
) -> dict[tuple[str, str], Handler]:
    """Return the handlers of the live page by method and path. None changes anything, or shows the content of a job."""
    return {
        ("GET", "/"): _file("index.html", "text/html"),
        ("GET", "/page.css"): _file("page.css", "text/css"),
        ("GET", "/page.js"): _file("page.js", "text/javascript"),
        ("GET", "/icon.svg"): _file("icon.svg", "image/svg+xml"),
        ("GET", "/api/cluster"): _Shared(lambda: _json(cluster())),
        ("GET", "/api/queues"): _Shared(lambda: _json(queues())),
        ("POST", "/api/counts"): on_queue(client, lambda queue, wanted: queue.stats(wanted.group)),
    }


def on_queue(client: ClientThreads, call: Callable[[Queue, Selection], Any]) -> Handler:
    """Return a handler that responds with the result of a call on the queue that a request names."""

    async def respond(request: Request) -> Response:
        wanted = selection_in(request)
        return await _json(client.run(lambda db: call(db.queue(wanted.queue), wanted)))

    return respond


class _Shared:
    """A handler that makes one response at a time, and reuses it for a multiple of the time that it took.

    So the load of the cluster does not grow with the number of requests.
    """

    def __init__(self, make: Callable[[], Awaitable[Response]]) -> None:
        self._make = make
        self._lock = asyncio.Lock()
        self._response = Response(b"")
        self._reuse_until_s = -math.inf

    async def __call__(self, request: Request) -> Response:
        async with self._lock:
            began_at_s = time.monotonic()
            if began_at_s > self._reuse_until_s:
                try:
                    self._response = await self._make()
                except HttpError as error:
                    self._response = error.response
                now_s = time.monotonic()
                self._reuse_until_s = now_s + min((now_s - began_at_s) * _REUSE_FACTOR, _REUSE_S_MAX)
            return self._response


async def _refuse_jobs(request: Request) -> Response:
    text = "This page shows only counts, because the cluster has credentials. To see the jobs, run: gimmal dashboard"
    raise HttpError(HTTPStatus.FORBIDDEN, text)


def _constant(response: Response) -> Handler:
    async def respond(request: Request) -> Response:
        return response

    return respond


def _file(name: str, media_type: str) -> Handler:
    return _constant(Response((Path(__file__).parent / "page" / name).read_bytes(), media_type))


async def _json(data: Awaitable[Any]) -> Response:
    return Response(json.dumps(await data, separators=(",", ":")).encode(), "application/json")
