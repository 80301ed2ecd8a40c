"""`gimmal verify` compares all partitions while a client writes, and finds a bit that has flipped in a node's memory.

With `--full`, the cluster has a million keys.
"""

import json
import re
import secrets
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from gimmal.client.sync.client import Client
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.waiting import wait_until

PARTITIONS = 64
WRITES_PER_S = 1_000
_BATCH = 5_000
_CALL_S = 60.0


def key_of(number: int) -> str:
    return f"key:{number:012}"


@contextmanager
def writing(client: Client, keys: int, report: Callable[[str], None], what: str) -> Iterator[None]:
    """Overwrite `WRITES_PER_S` keys a second. One call has all keys that are due. A failed call fails the test."""
    is_over, began_s, durations_s = threading.Event(), time.monotonic(), list[float]()

    def write() -> int:
        written = 0
        while not is_over.wait(0.005):
            now_s = time.monotonic()
            due = int((now_s - began_s) * WRITES_PER_S)
            client.set_many({key_of(number % keys): secrets.token_bytes(100) for number in range(written, due)})
            durations_s.append(time.monotonic() - now_s)
            written = due
        return written

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            is_over.set()
    took_s, written = time.monotonic() - began_s, writer.result()
    p50, p99, longest = (1000 * sorted(durations_s)[int(share * (len(durations_s) - 1))] for share in (0.5, 0.99, 1))
    report(
        f"\n{keys:,} keys, {what}: {took_s:.1f} s, {written / took_s:,.0f} writes a second, "
        f"p50 {p50:.1f} ms, p99 {p99:.1f} ms, longest {longest:.0f} ms"
    )


def verify(cluster: LocalCluster) -> tuple[int, dict[str, Any]]:
    command = sys.executable, "-m", "gimmal", "verify", "--json", f"--timeout={_CALL_S}", "--seeds", cluster.seeds
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def flip_a_bit(pid: int, value: bytes) -> None:
    """Change each copy of a value in the private memory of a process."""
    regions = re.findall(r"^(\w+)-(\w+) rw-p \S+ \S+ 0 ", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE)
    with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
        for start, end in ((int(start, 16), int(end, 16)) for start, end in regions):
            try:
                memory.seek(start)
                content = memory.read(end - start)
            except OSError:  # the process has freed this region meanwhile
                continue
            for found in re.finditer(re.escape(value), content):
                memory.seek(start + found.start())
                memory.write(bytes([value[0] ^ 1]))


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.platform != "linux", reason="changes the memory of a node through /proc")
def test_replicas_are_compared_while_a_client_writes(full: bool, report: Callable[[str], None]) -> None:
    keys, value = 1_000_000 if full else 10_000, secrets.token_bytes(32)
    with LocalCluster(3, partitions=PARTITIONS) as cluster, cluster.connect(timeout=_CALL_S) as client:
        client.set("damaged", value)
        for first in range(0, keys, _BATCH):
            client.set_many({key_of(number): bytes(100) for number in range(first, first + _BATCH)})
        wait_until(lambda: has_all_in_sync(cluster), "all replicas are in sync")
        if full:
            with writing(client, keys, report, "no comparison"):
                time.sleep(10)
        with writing(client, keys, report, "equal replicas"):
            assert verify(cluster) == (0, {"equal": PARTITIONS, "differing": {}, "unsettled": {}, "failed_nodes": []})

        flip_a_bit(cluster.pids["n3"], value)
        with writing(client, keys, report, "one difference"):
            exit_status, found = verify(cluster)
        partition = str(partition_of(key_slot(b"damaged"), PARTITIONS))
        assert (exit_status, found["equal"], list(found["differing"])) == (1, PARTITIONS - 1, [partition])
        digests = found["differing"][partition]
        assert digests["n1"] == digests["n2"] != digests["n3"]
