"""What the log of a node costs: what a node receives after a restart, and the space that overwritten data takes."""

import re
import subprocess
import threading
import time
from collections.abc import Callable

import pytest

from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.storage.resident_memory import resident_mib
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.on_request

VALUE = bytes(100)
AWAY_S = 10.0
WRITES_PER_S = 2_000
_BATCH = 100
_MIB = 1024 * 1024


def received_bytes(cluster: LocalCluster, *names: str) -> int:
    """Return what nodes have received from other nodes on the present connections."""
    ports = " or ".join(f"sport = :{cluster.peers[name].rpartition(':')[2]}" for name in names)
    listed = subprocess.run(["ss", "-tinH", f"( {ports} )"], capture_output=True, text=True, check=True).stdout
    return sum(map(int, re.findall(r"bytes_received:(\d+)", listed)))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_restarted_node_receives_only_what_was_written_meanwhile(full: bool, report: Callable[[str], None]) -> None:
    keys = 1_000_000 if full else 50_000
    is_over = threading.Event()
    count = 0

    def write() -> None:
        nonlocal count
        began_at_s = time.monotonic()
        with cluster.connect(timeout=60.0) as client:
            while not is_over.wait(max(0.0, began_at_s + count / WRITES_PER_S - time.monotonic())):
                client.set_many({f"key:{(count + number) * 7919 % keys}": VALUE for number in range(_BATCH)})
                count += _BATCH

    with LocalCluster(3, data_dir=True) as cluster:
        with cluster.connect(timeout=60.0) as client:
            for first in range(0, keys, 1_000):
                client.set_many({f"key:{number}": VALUE for number in range(first, first + 1_000)})
        writer = threading.Thread(target=write)
        cluster.kill("n1")
        before_bytes, began_at_s = received_bytes(cluster, "n2", "n3"), time.monotonic()
        writer.start()
        try:
            time.sleep(AWAY_S)
            cluster.start("n1")
            cluster.wait_healthy()
            wait_until(lambda: has_all_in_sync(cluster), "n1 has caught up")
            got_bytes = received_bytes(cluster, "n1")
            written_bytes, took_s = received_bytes(cluster, "n2", "n3") - before_bytes, time.monotonic() - began_at_s
        finally:
            is_over.set()
            writer.join()
        status = ask_status(cluster.addresses["n1"], 5.0)
        assert cluster.compare_replicas().is_good
    report(
        f"\n{keys:,} keys, {count / took_s:,.0f} writes per second for {took_s:.0f} s: {written_bytes / _MIB:.1f} MiB "
        f"written, {got_bytes / _MIB:.1f} MiB received by n1, {status['snapshots_taken']} snapshots"
    )
    assert status["snapshots_taken"] == 0
    assert got_bytes <= 1.5 * written_bytes


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_overwritten_data_takes_a_limited_part_of_the_disk(report: Callable[[str], None]) -> None:
    live_bytes, value = 100 * _MIB, bytes(64 * 1024)
    keys, sizes, resident = live_bytes // len(value), [0], [0]
    with LocalCluster(1, data_dir=True, fsync="interval") as cluster, cluster.connect(timeout=60.0) as client:
        for number in range(20 * keys):
            client.set(f"key:{number % keys}", value)
            if number % 100 == 0:
                sizes.append(int(ask_status(cluster.addresses["n1"], 60.0)["disk_bytes"]))
                resident.append(resident_mib(cluster, "n1"))
    rewrites = [at for at in range(1, len(sizes)) if sizes[at] < sizes[at - 1]]
    assert rewrites
    before_mib = max(resident[: rewrites[0] - 10])
    report(
        f"\n{live_bytes / _MIB:.0f} MiB of keys, overwritten 20 times: at most {max(sizes) / _MIB:.0f} MiB on disk, "
        f"{before_mib} MiB of memory before the log is rewritten, {max(resident)} MiB at most"
    )
    assert max(sizes) <= 2 * live_bytes + 320 * _MIB
    assert max(resident) <= 1.05 * before_mib
