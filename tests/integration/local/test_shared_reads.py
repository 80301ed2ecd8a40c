"""The users of a local store read from shared memory, and never get a stale value."""

import asyncio
import mmap
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

import gimmal
from gimmal.client.local.directory import StoreDirectory
from gimmal.client.local.sharing import find_records, memory_names
from gimmal.client.options import url_of
from gimmal.system.shared_memory import CAN_SHARE_MEMORY
from gimmal.system.shared_records import ENTRIES_AT, HEADER_BYTES, HITS_BYTES, LARGE_AT
from tests.integration.local.stores import node_processes, operations_sent, serving_node
from tests.integration.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CAN_SHARE_MEMORY, reason="this system shares no memory")]

LONG_S = 60.0


@pytest.fixture
def db(tmp_path: Path) -> Iterator[gimmal.Client]:
    with gimmal.open(tmp_path, timeout=LONG_S) as client:
        yield client
    wait_until(lambda: not node_processes(tmp_path), "the node has ended")


def wait_until_local(db: gimmal.Client | gimmal.AsyncClient, read: Callable[[], None]) -> None:
    """Repeat a read until it sends nothing. A node that stalls loses its lease, so the second one need not."""

    def is_local() -> bool:
        before = operations_sent(db)
        read()
        return operations_sent(db) == before

    wait_until(is_local, "a read needs no request", LONG_S)


def test_both_clients_repeat_reads_without_a_request(db: gimmal.Client, tmp_path: Path) -> None:
    values = {"key": 1, "{pair}a": 2, "{pair}b": 3}
    db.set_many(values)
    db.rpush("list", 1)

    @db.cached(ttl=600, name="square")
    def square(number: int) -> int:
        return number * number

    def read() -> None:
        assert (db.get("key"), db.get("none", 0), square(3)) == (1, 0, 9)
        assert db.get_many([*values, "{pair}none"]) == values
        with pytest.raises(gimmal.WrongType):
            db.get("list")

    wait_until_local(db, read)
    with patch("time.sleep", wraps=time.sleep) as sleep:  # gevent replaces it too, and runs other greenlets in it
        wait_until_local(db, read)
    sleep.assert_any_call(0)
    other = gimmal.open_async(tmp_path, timeout=LONG_S)

    @other.cached(ttl=600, name="cube")
    async def cube(number: int) -> int:
        return number**3

    async def read_async() -> None:
        await other
        task = asyncio.create_task(asyncio.sleep(0))
        assert (await other.get("key"), await other.get_many(values), await cube(2)) == (1, values, 8)
        assert task.done(), "a hit lets other tasks run"

    with asyncio.Runner() as runner:
        try:
            runner.run(read_async())
            wait_until_local(other, lambda: runner.run(read_async()))
        finally:
            runner.run(other.close())

    with gimmal.connect(url_of(tmp_path), key_file=tmp_path / "cluster.key", timeout=LONG_S) as with_key:
        assert [with_key.get("key") for _ in range(3)] == [1] * 3
        assert operations_sent(with_key) == 3, "the node checks the permissions of a key that was given"


def test_the_records_of_a_killed_node_end_with_it_whatever_its_lease_and_files(
    db: gimmal.Client, tmp_path: Path
) -> None:
    def read() -> None:
        assert db.get("key") == value

    value, directory, pid = db.incr("key"), StoreDirectory(tmp_path), serving_node(tmp_path)
    wait_until_local(db, read)
    records, table = find_records(directory.store_id(), pid), db._current_core().table
    assert records is not None
    assert table is not None
    assert records.is_usable(table.cluster, now_s=0.0)
    os.kill(pid, signal.SIGKILL)
    directory.node_lock.unlink()
    value = db.incr("key")
    assert not records.is_usable(table.cluster, now_s=0.0)
    wait_until_local(db, read)


WRITER = """
import itertools, mmap, sys, time, gimmal
_, directory, progress, role = sys.argv
with gimmal.open(directory, timeout=60) as db, open(progress, "r+b") as file:
    done = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    for number in itertools.count(1):
        if role == "transactions":
            began_at = time.monotonic()
            db.transact(lambda tx: (tx.set("a", number), tx.set("b", number)))
            done[0] = number
            time.sleep(min(0.2, time.monotonic() - began_at))  # or the reader would nearly always wait for a lock
        else:
            db.set_many({"{pair}a": number, "{pair}b": number})
            db.set("large", [number, bytes([number % 256]) * 10_000], ttl=600)
            done[1] = number
"""


@contextmanager
def writing(directory: Path, progress: Path, role: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", WRITER, directory, progress, role]) as process:
        try:
            yield process
        finally:
            process.kill()


def damage(directory: Path, pid: int, rng: Random) -> None:
    """Overwrite parts of the slots, the entries and the hits. The seals allow that only in the node's own mappings."""
    table, hits = memory_names(StoreDirectory(directory).store_id())
    mappings = Path(f"/proc/{pid}/maps").read_text().splitlines()
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        for name, first, end in (
            (table, HEADER_BYTES, ENTRIES_AT),
            (table, ENTRIES_AT, LARGE_AT),
            (hits, 0, HITS_BYTES),
        ):
            (address,) = [int(line.partition("-")[0], 16) for line in mappings if name in line]
            size = (end - first) // 8
            memory.seek(address + first + size * rng.randrange(8))
            memory.write(rng.randbytes(size))


@pytest.mark.timeout(900)
def test_no_read_is_stale_beside_writers_kills_and_damage(
    db: gimmal.Client, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The reads that count are those from shared memory. Each node also has to see some writes of both writers."""
    reads_min, nodes = (1_000_000, 5) if request.config.getoption("--full") else (20_000, 2)
    (progress := tmp_path / "progress").write_bytes(bytes(16))
    with progress.open("r+b") as file:
        done = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def read_all() -> int:
        committed, written = done
        seen = [committed, db.get("a", 0), db.get("b", 0), db.get("a", 0)]
        assert seen == sorted(seen), "a transaction was seen late, or only in part"
        number, filling = db.get("large", [0, bytes(10_000)])
        assert filling == bytes([number % 256]) * 10_000
        pair = db.get_many(["{pair}a", "{pair}b"])
        assert written <= number <= pair.get("{pair}a", 0) == pair.get("{pair}b", 0)
        return 5

    rng, reads, pid = Random(), 0, 0
    with writing(tmp_path, progress, "transactions") as first, writing(tmp_path, progress, "keys") as second:
        for node in range(1, nodes + 1):
            if pid:
                os.kill(pid, signal.SIGKILL)
                before = list(done)
                while any(now < earlier + 2 for now, earlier in zip(done, before, strict=True)):
                    reads += read_all()
                    assert first.poll() is second.poll() is None
            pid, writes_min = serving_node(tmp_path, other_than=pid), min(done) + 20
            while reads - operations_sent(db) < reads_min * node // nodes or min(done) < writes_min:
                reads += sum(read_all() for _ in range(500))
                damage(tmp_path, pid, rng)
                assert first.poll() is second.poll() is None
    print(f"{reads:,} reads, {operations_sent(db):,} of them by the node, beside {done[0]:,} transactions: none stale")
