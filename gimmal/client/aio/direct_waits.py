"""Waits in an event loop for the replies to direct reads, as `Connection.wait` does in a thread.

To watch a descriptor and set a timer for each read would take two more system calls. So a connection stays watched
after its read, and one timer serves all: it ends the reads that are late, and forgets the connections without a read.
"""

import asyncio
from functools import partial
from typing import Any, NamedTuple

from gimmal.client import parameters
from gimmal.client.core.calls import Call
from gimmal.client.core.split_reads import Share
from gimmal.client.net.direct_reads import Connection
from gimmal.system.readers import readers_of


class _Read(NamedTuple):
    call: Call[Any] | Share
    over: "asyncio.Future[None]"
    until: float  # in the time of the loop

    def end(self) -> None:
        if not self.over.done():  # else its task was cancelled
            self.over.set_result(None)


class DirectWaits:
    """The direct reads of one client that are in flight."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._readers = readers_of(loop)
        # Exactly the watched connections. These references keep them open, so no other socket gets their descriptors.
        self._read_by_connection: dict[Connection, _Read | None] = {}
        # Not later than `until` of any read. All reads wait equally long, so a new one never needs an earlier timer.
        self._timer: asyncio.Handle | None = None

    async def wait(self, sent: list[tuple[Connection, Call[Any] | Share]]) -> None:
        """Return when the direct read of a call is over on each of its connections, with or without a result."""
        loop = self._loop
        until = loop.time() + parameters.DIRECT_READ_WAIT_S
        reads = []
        for connection, call in sent:
            if connection not in self._read_by_connection:
                self._readers.add_reader(connection.descriptor, partial(self._on_readable, connection))
            read = self._read_by_connection[connection] = _Read(call, loop.create_future(), until)
            reads.append((connection, read))
        if self._timer is None:
            self._timer = loop.call_at(until, self._check)
        try:
            for _, read in reversed(reads):  # the last one is likely to end last, so the task wakes once
                await read.over
        finally:
            for connection, read in reads:
                if self._read_by_connection.get(connection) is read:  # cancelled: nobody may get the reply
                    self._forget(connection)

    def close(self) -> None:
        """End all reads without a result."""
        if self._timer is not None:
            self._timer.cancel()
        for connection, read in list(self._read_by_connection.items()):
            self._forget(connection)
            if read is not None and not self._loop.is_closed():
                read.end()

    def _on_readable(self, connection: Connection) -> None:
        read = self._read_by_connection[connection]
        if read is None:  # the connection has ended
            self._forget(connection)
        elif connection.receive(read.call):
            self._read_by_connection[connection] = None
            read.end()

    def _check(self) -> None:
        now, watched = self._loop.time(), list(self._read_by_connection.items())
        later = [read.until for _, read in watched if read is not None and now < read.until]
        self._timer = self._loop.call_at(min(later), self._check) if later else None
        for connection, read in watched:
            if read is None:
                self._forget(connection)
            elif now >= read.until:
                self._forget(connection)
                read.end()
                if not connection.receive(read.call):  # if the loop was blocked, the reply may have come in time
                    connection.give_up()

    def _forget(self, connection: Connection) -> None:
        if not self._loop.is_closed():
            self._readers.remove_reader(connection.descriptor)
        del self._read_by_connection[connection]
