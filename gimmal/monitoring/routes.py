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

from gimmal.client.arguments import name_bytes
from gimmal.client.options import NO_KEY, KeySource
from gimmal.client.queues.peek import state_of
from gimmal.errors import InvalidArgument
from gimmal.monitoring import metrics
from gimmal.monitoring.cluster_view import ClusterView
from gimmal.monitoring.http_server import Handler, HttpError, Request, Response, listen, serve
from gimmal.monitoring.policy import Policy
from gimmal.monitoring.queue_view import QueueView
from gimmal.monitoring.readiness import why_not_in_sync, why_not_ready
from gimmal.node.clocks import read_clocks
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.node.net.authenticator import AccessControl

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
        self._cluster = ClusterView(core, key)
        self._queues = QueueView(config.advertise_client or config.client, key)
        self._handlers: dict[tuple[str, str], Handler] = {
            ("GET", "/healthz"): _constant(Response(b"alive\n")),
            ("GET", "/readyz"): partial(self._probe, why_not_ready),
            ("GET", "/syncz"): partial(self._probe, why_not_in_sync),
            ("GET", "/metrics"): _Shared(self._metrics),
            ("GET", "/"): _file("index.html", "text/html"),
            ("GET", "/page.css"): _file("page.css", "text/css"),
            ("GET", "/page.js"): _file("page.js", "text/javascript"),
            ("GET", "/icon.svg"): _file("icon.svg", "image/svg+xml"),
            ("GET", "/api/cluster"): _Shared(self._nodes),
            ("GET", "/api/queues"): _Shared(self._groups),
            ("POST", "/api/dead-letters"): self._dead_letters,
            ("POST", "/api/messages"): self._messages,
        }

    async def respond(self, request: Request) -> Response:
        """Return the response to a request, or raise `HttpError`."""
        if request.path not in _PROBES:
            self._policy.check_viewer(request)
        handler = self._handlers.get(("GET" if request.method == "HEAD" else request.method, request.path))
        if handler is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "unknown path or method: GET /, /metrics, /healthz, /readyz, /syncz")
        return await handler(request)

    async def _probe(self, check: Callable[[dict[str, int | str]], str], request: Request) -> Response:
        """Reply without the `why` of the status: it names other nodes, and probes need no password."""
        if problem := check(self._core.status(read_clocks())):
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, problem)
        return Response(b"serving\n")

    async def _metrics(self) -> Response:
        return Response(await metrics.render(self._core, self._config), metrics.MEDIA_TYPE)

    async def _nodes(self) -> Response:
        return _json(await self._cluster.describe())

    async def _groups(self) -> Response:
        if self._core.data.table is None:
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, self._core.control.status_reason())
        return _json(await self._queues.groups())

    async def _dead_letters(self, request: Request) -> Response:
        queue, group, _ = _selection_in(request)
        return _json(await self._queues.dead_letters(queue, group))

    async def _messages(self, request: Request) -> Response:
        return _json(await self._queues.messages(*_selection_in(request)))


def _selection_in(request: Request) -> tuple[bytes, bytes, int | None]:
    """Return the queue, the group and the state of the messages that a request asks for."""
    try:
        fields = json.loads(request.body)
        queue, group = (name_bytes(name, bytes.fromhex(fields[name])) for name in ("queue", "group"))
        return queue, group, state_of(fields.get("status"))
    except (ValueError, TypeError, KeyError, RecursionError, InvalidArgument):
        text = (
            "cannot read the request: send a JSON object with 'queue' and 'group' in hex digits, and a known 'status'"
        )
        raise HttpError(HTTPStatus.BAD_REQUEST, text) from None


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


def _constant(response: Response) -> Handler:
    async def respond(request: Request) -> Response:
        return response

    return respond


def _file(name: str, media_type: str) -> Handler:
    return _constant(Response((Path(__file__).parent / "page" / name).read_bytes(), media_type))


def _json(data: Any) -> Response:
    return Response(json.dumps(data, separators=(",", ":")).encode(), "application/json")
