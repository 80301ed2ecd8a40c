"""The loads of the key rows. A value contains its key and a generation, so a stale or misplaced value is detected."""

import asyncio
import random
from binascii import crc_hqx
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle
from time import perf_counter

from benchmarks.harness.rows import Load, Session, WrongReplyError, pace
from benchmarks.keys.clients import KeyClient
from benchmarks.servers import NODES
from gimmal.client.net.direct_reads import MISSES_PER_CONNECTION

BATCH = 100
FIRST_READS = 4 * NODES * MISSES_PER_CONNECTION
"""After so many reads, a client of gimmal uses the read port of each node, even if the keys are spread unevenly."""

_generations = count()


@dataclass
class KeyLoad(Load):
    """Keys of 16 bytes with known values. Every `write_every`th call is a write; with 0, none is."""

    write_every: int = 0
    key_count: int = 12_000
    value_bytes: int = 100

    async def open(self, session: Session) -> None:
        """Connect, and write all keys. Systems that share servers have different keys."""
        self.client: KeyClient = await session.connect()
        self.server_pids = session.servers.pids
        owner = crc_hqx(session.system.name.encode(), 0)
        self.keys = [f"key:{owner:04x}{number:08d}" for number in range(self.key_count)]
        random.Random(0).shuffle(self.keys)
        self.expected = self._new_values()
        await self._write_all()

    async def prepare(self, seconds: float) -> None:
        """Warm up, and make the values for the round."""
        self.values = self._new_values() if self.write_every else []
        await super().prepare(seconds)
        self.values = self._new_values() if self.write_every else []

    async def verify(self) -> None:
        """Read all keys after a round with writes."""
        if self.write_every:
            for batch in self._batches():
                await self._read_batch(batch)

    def _new_values(self) -> list[bytes]:
        generation = next(_generations)
        return [f"{key}:{generation}:".encode().ljust(self.value_bytes, b".") for key in self.keys]

    def _batches(self) -> Iterator[slice]:
        size = BATCH if self.value_bytes <= 1000 else 1
        return (slice(start, start + size) for start in range(0, self.key_count, size))

    async def _write_all(self) -> None:
        for batch in self._batches():
            await self.client.set_many(dict(zip(self.keys[batch], self.expected[batch], strict=True)))

    async def _read_batch(self, batch: slice) -> None:
        if (got := await self.client.get_many(self.keys[batch])) != self.expected[batch]:
            raise WrongReplyError(f"the batch from {self.keys[batch.start]}", got, self.expected[batch])

    async def _call(self, first: int, step: int, deadline: float) -> int:
        """Make one call after another, on every `step`th key. Return the number of calls; it is at least one."""
        get, set_, write_every = self.client.get, self.client.set, self.write_every
        keys, values, expected = self.keys, self.values, self.expected
        for number, index in enumerate(cycle(range(first, len(keys), step)), first):
            if write_every and not number % write_every:
                if not (reply := await set_(keys[index], values[index])):
                    raise WrongReplyError(keys[index], reply, "a confirmation")
                expected[index] = values[index]
            elif (got := await get(keys[index])) != expected[index]:
                raise WrongReplyError(keys[index], got, expected[index])
            if perf_counter() >= deadline:
                break
        return number - first + 1


@dataclass
class Calls(KeyLoad):
    """Single GETs and SETs from one caller, from tasks, or from `threads` that share a blocking client."""

    threads: int = 0

    async def open(self, session: Session) -> None:
        """Also warm up by a number of reads. In the warm-up of a round, one of many processes makes too few."""
        await super().open(session)
        for key in self.keys[:FIRST_READS]:
            await self.client.get(key)

    async def run(self, seconds: float) -> int:
        """Run the callers, each on its own keys."""
        deadline, callers = perf_counter() + seconds, self.tasks or self.threads or 1
        call = partial(self._call, step=callers, deadline=deadline)
        if not self.threads:
            return sum(await asyncio.gather(*map(call, range(callers))))
        with ThreadPoolExecutor(self.threads) as pool:
            return sum(pool.map(lambda first: asyncio.run(call(first)), range(callers)))


class Batches(KeyLoad):
    """One `get_many` or `set_many` after another. An operation is one key."""

    async def run(self, seconds: float) -> int:
        """Make the calls."""
        deadline, keys = perf_counter() + seconds, 0
        for batch in cycle(self._batches()):
            if self.write_every:
                await self.client.set_many(dict(zip(self.keys[batch], self.values[batch], strict=True)))
                self.expected[batch] = self.values[batch]
            else:
                await self._read_batch(batch)
            keys += BATCH
            if perf_counter() >= deadline:
                break
        return keys


@dataclass
class Paced(KeyLoad):
    """Blocking calls at a fixed rate. Latency counts from the planned start, so a slow call also delays the next."""

    rate_per_s: int = 1_000
    length = 4.0

    async def run(self, seconds: float) -> int:
        """Make the calls."""
        self.latencies_us = []
        for number, planned_at in enumerate(pace(self.rate_per_s, seconds)):
            await self._call(number % self.key_count, 1, deadline=0.0)
            self.latencies_us.append(round(1e6 * (perf_counter() - planned_at)))
        return len(self.latencies_us)
