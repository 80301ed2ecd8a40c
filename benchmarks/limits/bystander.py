"""A client that writes at a fixed rate. It has its own process, so that a busy row cannot delay it."""

import asyncio
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import NamedTuple

import gimmal
from benchmarks.processes import python_call, start_child

RATE = 50
KEYS = 1_000


class Write(NamedTuple):
    """A write, with times of `time.monotonic`. `error` is the name of what it has raised, or empty."""

    began_at: float
    ended_at: float
    error: str

    @property
    def took_s(self) -> float:
        return self.ended_at - self.began_at


@contextmanager
def bystander(seeds: str) -> Iterator[list[Write]]:
    """Write during the block. The list has the writes when the block has ended."""
    writes: list[Write] = []
    with start_child(python_call(__name__, "main", seeds), subprocess.PIPE) as child:
        assert child.stdout is not None
        try:
            child.stdout.readline()
            yield writes
        finally:
            child.terminate()
            writes += [Write(*json.loads(line)) for line in child.stdout]


def main(seeds: str) -> None:
    """Print a line when the writes begin, and one for each write after SIGTERM."""
    for write in asyncio.run(_write_until_stopped(seeds)):
        print(json.dumps(write))


async def _write_until_stopped(seeds: str) -> list[Write]:
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with gimmal.connect_async(seeds) as db:
        await db.set_many({f"bystander:{number}": 0 for number in range(KEYS)})
        print("writing", flush=True)
        tasks, numbers = [], count()
        while not stopped.is_set():
            tasks.append(asyncio.create_task(_write(db, f"bystander:{next(numbers) % KEYS}")))
            await asyncio.sleep(1 / RATE)
        return await asyncio.gather(*tasks)


async def _write(db: gimmal.AsyncClient, key: str) -> Write:
    began_at = time.monotonic()
    try:
        await db.incr(key)
    except gimmal.GimmalError as error:
        return Write(began_at, time.monotonic(), type(error).__name__)
    return Write(began_at, time.monotonic(), "")
