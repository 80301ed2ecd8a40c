"""The suite about a local store, beside diskcache. Files are in the directory `TMPDIR`."""

import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, Literal

import diskcache

import gimmal
from benchmarks.harness.metrics import TIME, Metric, median_of
from benchmarks.harness.rows import Counted, Load, Row, Session, Suite, System, Target, WrongReplyError
from benchmarks.keys.clients import KeyClient, gimmal_keys
from benchmarks.keys.loads import Calls
from benchmarks.servers import Servers
from gimmal.client.local.directory import StoreDirectory
from gimmal.client.options import url_of

NOTES = """\
One process makes one call at a time, with values of 100 bytes. Both systems sync each write to the disk: diskcache has
`sqlite_synchronous=FULL`, which is not its default. It runs inside the application, while gimmal has a node process.
The time to open a store includes one write."""

CALL_TIME = TIME._replace(template="{:,.1f} us")
OPEN_TIME = Metric("time", "{:,.1f} ms", median_of(lambda each: 1000 * each.gauge))
OPENINGS = 5


def open_diskcache(directory: str) -> Any:
    """Open a cache whose writes are as durable as those of gimmal."""
    return diskcache.Cache(directory, sqlite_synchronous=2)


OPEN_BY_SYSTEM: Mapping[str, Callable[[str], Any]] = {"gimmal": gimmal.open, "diskcache": open_diskcache}


@dataclass(frozen=True)
class Directory:
    """A temporary directory. With `has_node`, it is an open store of gimmal."""

    has_node: bool = False

    def start(self, stack: ExitStack) -> Servers:
        """Return the URL of the store, or else the path."""
        path = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        if not self.has_node:
            return Servers([], url=path)
        stack.enter_context(gimmal.open(path))
        node = StoreDirectory(Path(path)).find_node()
        assert node is not None
        return Servers([node.pid], url=url_of(path))


async def diskcache_keys(session: Session) -> KeyClient:
    """Open diskcache."""
    cache = session.stack.enter_context(open_diskcache(session.servers.url))

    def set_many(values: Mapping[str, bytes]) -> None:
        with cache.transact():
            for key, value in values.items():
                cache.set(key, value)

    return KeyClient(*map(session.awaitable, (cache.get, cache.set, lambda keys: list(map(cache.get, keys)), set_many)))


class RepeatedCalls(Calls):
    """Calls on keys that were all read before."""

    async def open(self, session: Session) -> None:
        """Write and read all keys."""
        await super().open(session)
        for key in self.keys:
            await self.client.get(key)


class FirstReads(Counted):
    """GETs of keys that nobody has read yet."""

    count_min, count_max = 100, 5_000

    async def open(self, session: Session) -> None:
        """Connect."""
        self.client: KeyClient = await session.connect()
        self.numbers = count()

    async def set_up(self, total: int) -> None:
        """Write new keys."""
        keys = [f"new:{next(self.numbers):012d}" for _ in range(total)]
        self.values = {key: key.encode().ljust(100, b".") for key in keys}
        await self.client.set_many(self.values)

    async def work(self, total: int) -> None:
        """Read each of them."""
        for key, value in self.values.items():
            if (got := await self.client.get(key)) != value:
                raise WrongReplyError(key, got, value)


@dataclass
class Opening(Load):
    """Opens a store that is in some state, and writes once. The gauge is the median time in seconds."""

    state: Literal["new", "closed", "open"] = "new"
    is_one_off = True

    async def open(self, session: Session) -> None:
        """Bring the store into its state."""
        self.open_store, self.path = OPEN_BY_SYSTEM[session.system.name], f"{session.servers.url}/{session.name}"
        if self.state == "open":
            session.stack.enter_context(self.open_store(self.path))
        self._open_and_write(self.path, 1)

    async def prepare(self, seconds: float) -> None:
        """Do not warm up again."""

    async def run(self, seconds: float) -> int:
        """Open and close the store several times."""
        if self.state == "new":
            self.gauge = median(self._open_and_write(f"{self.path}-{number}", 1) for number in range(OPENINGS))
        else:
            self.gauge = median(self._open_and_write(self.path, number + 2) for number in range(OPENINGS))
        return OPENINGS

    def _open_and_write(self, path: str, visit: int) -> float:
        began_at = perf_counter()
        with self.open_store(path) as store:
            if (got := store.incr("visits")) != visit:
                raise WrongReplyError("visits", got, visit)
            return perf_counter() - began_at


OPEN = System("gimmal", Directory(has_node=True), gimmal_keys), System("diskcache", Directory(), diskcache_keys)
CLOSED = [system._replace(deployment=Directory()) for system in OPEN]
ROWS = (
    Row("local-get", "GET, read before", RepeatedCalls(key_count=1_000), OPEN, [Target(1.0, "diskcache")], [CALL_TIME]),
    Row("local-first-get", "GET, first of a key", FirstReads(), OPEN, metrics=[CALL_TIME]),
    Row("local-mixed", "90 % GET, 10 % SET", RepeatedCalls(write_every=10, key_count=1_001), OPEN, metrics=[CALL_TIME]),
    Row("local-set", "SET", RepeatedCalls(write_every=1, key_count=1_000), OPEN, metrics=[CALL_TIME]),
    Row("open-new", "open a new store", Opening(state="new"), CLOSED, metrics=[OPEN_TIME]),
    Row("open-closed", "open a closed store", Opening(state="closed"), CLOSED, metrics=[OPEN_TIME]),
    Row("open-in-use", "open a store that is in use", Opening(state="open"), CLOSED, metrics=[OPEN_TIME]),
)
SUITE = Suite("local", ROWS, NOTES)
