"""The writer and the subscriber, which run in a pod. They use the default timeout, and repeat no call.

Each line of standard input calls a method of `Application`, as JSON: `[method, argument, ...]`. The result is one line
of standard output. `load.py` is the other side.
"""

import asyncio
import itertools
import json
import socket
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable
from contextlib import closing, suppress
from typing import Any

import gimmal

PAUSE_S = 0.2
CONCURRENT_CONNECTS = 4


class Application:
    """Sets keys, enqueues jobs for the chart's example, and publishes numbers to itself."""

    def __init__(self, db: gimmal.AsyncClient) -> None:
        self._db = db
        self._name = socket.gethostname()
        self._events: defaultdict[str, list[Any]] = defaultdict(list)
        self._loops: list[asyncio.Task[None]] = []
        self._calls: set[asyncio.Task[None]] = set()
        self._published: set[int] = set()
        self._heard: list[int | None] = []  # None stands for a gap
        self._has_heard = asyncio.Event()

    async def start(self) -> None:
        await self._db.subscribe(self._name, self._on_message, on_gap=self._on_gap)
        self._loops = [asyncio.create_task(self._write()), asyncio.create_task(self._publish())]

    async def stop(self) -> None:
        """Begin no further calls."""
        for loop in self._loops:
            assert loop.cancel(), loop.exception()

    async def _write(self) -> None:
        """Start writes at a fixed rate, so that one that waits does not hide an outage from the others."""
        visits = self._db.queue("site.count_visit")
        for number in itertools.count():
            name = f"{self._name}:{number}"
            for kind, call in (("keys", self._db.set(name, name)), ("jobs", visits.produce({"page": name}))):
                self._calls.add(asyncio.create_task(self._record(kind, name, call)))
            await asyncio.sleep(PAUSE_S)

    async def _record(self, kind: str, name: str, call: Awaitable[object]) -> None:
        began_at = time.monotonic()
        try:
            await call
        except gimmal.GimmalError as error:
            self._events["failed_writes"].append(f"{time.strftime('%X')} {error!r}")
        else:
            self._events[kind].append(name)
            self._events["durations_s"].append(time.monotonic() - began_at)

    async def _publish(self) -> None:
        for number in itertools.count():
            try:
                await self._db.publish(self._name, number)
                self._published.add(number)
            except gimmal.GimmalError as error:
                self._events["failed_publishes"].append(repr(error))
            await asyncio.sleep(PAUSE_S)

    def _on_message(self, number: int) -> None:
        self._heard.append(number)
        self._events["messages"].append(number)
        self._has_heard.set()

    def _on_gap(self, gap: gimmal.Gap) -> None:
        self._heard.append(None)
        self._events["gaps"].append(gap.missed)

    async def take_events(self) -> dict[str, list[Any]]:
        """Wait for the writes in progress, and return what has happened since the last call."""
        calls, self._calls = self._calls, set()
        await asyncio.gather(*calls)
        events, self._events = self._events, defaultdict(list)
        return events

    async def channel_faults(self) -> list[str]:
        """Wait for a new message. Return where messages were repeated, out of order, or lost without a gap."""
        self._has_heard.clear()
        await asyncio.wait_for(self._has_heard.wait(), 120)
        return [
            f"{after} follows {before}"
            for before, after in itertools.pairwise(self._heard)
            if before is not None and after is not None
            if after <= before or self._published.intersection(range(before + 1, after))
        ]

    async def differing(self, expected: dict[str, Any]) -> list[str]:
        """Return the keys that do not have these values."""
        found = await self._db.get_many(expected, timeout=60)
        return [key for key, value in expected.items() if found.get(key) != value]

    async def refusal(self) -> str:
        """Return the error of a read; empty if it is answered."""
        try:
            await self._db.get("any")
        except gimmal.GimmalError as error:
            return str(error)
        return ""

    async def seed_addresses(self) -> list[str]:
        found = await asyncio.get_running_loop().getaddrinfo("gimmal", 7700, type=socket.SOCK_STREAM)
        return sorted(str(address[0]) for *_, address in found)

    async def connect(self, count: int) -> list[str]:
        """Let so many new clients connect and write, and return their errors."""
        turns = asyncio.Semaphore(CONCURRENT_CONNECTS)

        async def connect_one(number: int) -> None:
            async with turns, gimmal.connect_async() as db:
                await db.set(f"client:{number}", number)

        results = await asyncio.gather(*map(connect_one, range(count)), return_exceptions=True)
        return [repr(error) for error in results if error is not None]

    async def scan_gateway(self, password: str) -> list[str]:
        """Return the keys that begin with `scan:`, or an error. Each page is read on a new connection, as in a pool."""
        keys, cursor = [], "0"
        while True:
            reader, writer = await asyncio.open_connection("gimmal-redis", 6379)
            with closing(writer):
                writer.write(f"AUTH {password}\r\nSCAN {cursor} MATCH scan:* COUNT 10\r\nQUIT\r\n".encode())
                _, header, *lines = (await reader.read()).decode().splitlines()
            if header.startswith("-"):
                return [header]
            _, cursor, _, *page, _ = lines
            keys += page[1::2]
            if cursor == "0":
                return sorted(set(keys))

    async def ask_gateway(self, *commands: str) -> list[str]:
        """Send commands over one connection, and return their replies of one line each; fewer if it fails."""
        replies = []
        with suppress(OSError):
            reader, writer = await asyncio.open_connection("gimmal-redis", 6379)
            with closing(writer):
                for words in map(str.split, commands):
                    parts = f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)
                    writer.write("".join(parts).encode())
                    replies.append((await reader.readline()).decode().strip())
        return replies


async def main() -> None:
    async with gimmal.connect_async() as db:
        application = Application(db)
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(application, method)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
