"""Memory limits of real nodes with three replicas, while 200 clients write at the same time."""

import asyncio
import time
from typing import Literal

import pytest

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.errors import OutOfMemory
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.alone

WRITERS = 200
HOT = [f"hot{number}" for number in range(50)]
ENTRIES = 1_000
VALUE = bytes(2_000)
ENTRY_BYTES = 2_200
MEMORY = 1_500_000  # for about 690 keys
WRITES_MIN = 8  # of each writer: more than fit


def entries_and_bytes(cluster: LocalCluster) -> list[tuple[int, int]]:
    """Return the number of keys and their bytes for each node."""
    found = [ask_status(address, PATIENCE_S) for address in cluster.addresses.values()]
    return [(int(status["entries"]), int(status["memory_bytes"])) for status in found]


async def load(cluster: LocalCluster, seconds: float) -> tuple[int, int]:
    """Write new keys with many tasks, and read the hot ones; return the most keys and bytes that a node held."""
    until = time.monotonic() + seconds
    most = [0, 0]
    writing = set(range(WRITERS))

    async def write(db: gimmal.AsyncClient, writer: int) -> None:
        number = 0
        while number < WRITES_MIN or time.monotonic() < until:
            number += 1
            try:
                await db.set(f"{writer}:{number}", VALUE)
            except OutOfMemory:
                await asyncio.sleep(0.01)
        writing.remove(writer)

    async def read(db: gimmal.AsyncClient) -> None:
        while writing:
            found = await asyncio.gather(*map(db.get, HOT))
            assert None not in found, "a key that is read all the time was evicted"

    async def watch() -> None:
        while writing:
            for entries, size_bytes in await asyncio.to_thread(entries_and_bytes, cluster):
                most[:] = max(most[0], entries), max(most[1], size_bytes)

    async with await gimmal.connect_async(cluster.seeds, timeout=PATIENCE_S) as db:
        await asyncio.gather(*(db.set(key, VALUE) for key in HOT))
        await asyncio.gather(read(db), watch(), *(write(db, writer) for writer in tuple(writing)))
    return most[0], most[1]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("policy", "limit"), [("lru", "max_entries"), ("refuse", "max_memory")])
def test_limits_hold_while_many_clients_write(policy: Literal["refuse", "lru"], limit: str, full: bool) -> None:
    most_entries = ENTRIES if limit == "max_entries" else None
    most_bytes = MEMORY if limit == "max_memory" else None
    with LocalCluster(partitions=64, max_entries=most_entries, max_memory=most_bytes, policy=policy) as cluster:
        entries, size_bytes = asyncio.run(load(cluster, 60.0 if full else 0.0))
        # Each write is applied before it causes an eviction. Meanwhile its client sends another one. Leaders that
        # refuse writes may exceed the limit only if a machine is so busy that a message takes more than 50 ms.
        excess = 2 * WRITERS if policy == "lru" else WRITERS // 10
        if most_entries is not None:
            assert entries <= most_entries + excess
            expected = range(most_entries, most_entries + 1 + (excess if policy == "refuse" else 0))
            wait_until(lambda: all(count in expected for count, _ in entries_and_bytes(cluster)), "it is full")
        if most_bytes is not None:
            assert size_bytes <= most_bytes + excess * ENTRY_BYTES
            highest = most_bytes + (excess * ENTRY_BYTES if policy == "refuse" else 0)
            wait_until(
                lambda: all(most_bytes - 3 * ENTRY_BYTES < size <= highest for _, size in entries_and_bytes(cluster)),
                "the limit is met",
            )
