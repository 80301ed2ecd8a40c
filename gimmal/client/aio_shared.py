"""One asyncio client for each URL and event loop."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final, TypeAlias

from gimmal.client.aio import AsyncClient

_Clients: TypeAlias = dict[str, AsyncClient]

_clients_by_loop: Final[dict[asyncio.AbstractEventLoop, tuple[_Clients, AsyncIterator[None]]]] = {}


async def shared_async(url: str) -> AsyncClient:
    """Return the client of the running event loop for a URL; connect at the first call, and after it was closed.

    It is closed at the end of `asyncio.run`. It raises the errors of `gimmal.connect_async`.
    """
    loop = asyncio.get_running_loop()
    if loop not in _clients_by_loop:
        for closed in [other for other in list(_clients_by_loop) if other.is_closed()]:
            _clients_by_loop.pop(closed, None)
        closer = _close_with(loop)
        _clients_by_loop[loop] = {}, closer
        await anext(closer)
    clients, _ = _clients_by_loop[loop]
    if url not in clients or clients[url].is_closed:
        clients[url] = AsyncClient(url)
    return await clients[url]


async def _close_with(loop: asyncio.AbstractEventLoop) -> AsyncIterator[None]:
    """Close the clients of a loop when it ends its generators. asyncio has no other hook for the end of a loop."""
    try:
        yield
    finally:
        clients, _ = _clients_by_loop.pop(loop)
        for client in clients.values():
            await client.close()
