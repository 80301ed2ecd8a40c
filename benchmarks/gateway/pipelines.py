"""Many commands at once on few connections, as the clients of Node.js send them."""

import asyncio
import time
from typing import TypeAlias

from benchmarks.harness.rows import Load, Session, WrongReplyError
from benchmarks.processes import LOOPBACK
from gimmal.gateway.encoding import encode

Streams: TypeAlias = list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]

_COUNT = 1_000


async def connect_streams(session: Session, connections: int) -> Streams:
    """Open connections without a client library, whose CPU time would hide that of the server."""
    streams = [await asyncio.open_connection(LOOPBACK, session.servers.ports[0]) for _ in range(connections)]
    for _, writer in streams:
        session.stack.callback(writer.close)
    return streams


class PipelinedSets(Load):
    """Sends 1,000 SETs, divided among the connections, and then reads their replies."""

    async def open(self, session: Session) -> None:
        """Connect, and encode the requests."""
        self._streams: Streams = await session.connect()
        requests = [encode([b"SET", b"pipelined:%d" % number, b"value"], 2) for number in range(_COUNT)]
        self._shares = [b"".join(requests[first :: len(self._streams)]) for first in range(len(self._streams))]

    async def run(self, seconds: float) -> int:
        """Repeat that for some time."""
        expected = b"+OK\r\n" * (_COUNT // len(self._streams))
        total, until = 0, time.perf_counter() + seconds
        while not total or time.perf_counter() < until:
            for (_, writer), share in zip(self._streams, self._shares, strict=True):
                writer.write(share)
            for reader, _ in self._streams:
                if (replies := await reader.readexactly(len(expected))) != expected:
                    raise WrongReplyError("SET", replies, expected)
            total += _COUNT
        return total
