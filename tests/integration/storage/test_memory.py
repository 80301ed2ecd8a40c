"""The memory that the processes of nodes take with a long queue."""

import os
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from gimmal.admin.requests import ask_status
from gimmal.errors import OutOfMemory
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.storage.resident_memory import resident_mib
from tests.integration.waiting import wait_until

MAX_MEMORY_MIB = 256
_PAYLOAD_BYTES, _BATCH = 100_000, 20
_BATCHES = MAX_MEMORY_MIB * 2**20 * 55 // 100 // (_PAYLOAD_BYTES * _BATCH)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def peak_mib(cluster: LocalCluster, name: str) -> int:
    status = Path(f"/proc/{cluster.pids[name]}/status").read_text(encoding="utf-8")
    return int(re.findall(r"VmHWM:\s+(\d+) kB", status)[0]) // 1024


def fill(cluster: LocalCluster) -> None:
    """Replace all messages of a queue by new ones, which take 55 % of `max_memory`."""
    with cluster.connect(timeout=60.0) as client:
        queue = client.queue("jobs")
        queue.produce(b"first")
        queue.purge()
        for _ in range(_BATCHES):
            queue.produce_many([os.urandom(_PAYLOAD_BYTES)] * _BATCH)


@pytest.mark.on_request
def test_nodes_send_receive_and_load_a_long_queue_within_their_memory(report: Callable[[str], None]) -> None:
    with LocalCluster(2, data_dir=True, partitions=4, max_memory=f"{MAX_MEMORY_MIB}mb") as cluster:

        def peak_when_in_sync() -> int:
            cluster.wait_healthy(120.0)
            wait_until(lambda: has_all_in_sync(cluster), "all replicas are in sync")
            assert int(ask_status(cluster.addresses["n3"], 30.0)["memory_bytes"]) > MAX_MEMORY_MIB * 2**19
            return peak_mib(cluster, "n3")

        fill(cluster)
        cluster.add_node()
        cluster.wait_balanced(120.0)
        peaks = {"new node": peak_when_in_sync(), "sender": max(peak_mib(cluster, "n1"), peak_mib(cluster, "n2"))}
        cluster.kill("n3")
        fill(cluster)
        cluster.start("n3")
        peaks["returning node"] = peak_when_in_sync()
        cluster.kill("n3")
        cluster.start("n3")
        peaks["restarted node"] = peak_when_in_sync()
        assert cluster.compare_replicas(30.0).is_good
    report(f"\npeak memory in MiB with max_memory of {MAX_MEMORY_MIB} MiB: {peaks}")
    assert max(peaks.values()) < 1.5 * MAX_MEMORY_MIB


def test_a_full_node_that_returns_does_not_hold_its_old_queue_beside_the_new_one() -> None:
    limit_mib = 128
    payloads = [os.urandom(_PAYLOAD_BYTES)] * _BATCH
    with (
        LocalCluster(3, data_dir=True, partitions=16, max_memory=f"{limit_mib}mb") as cluster,
        cluster.connect(timeout=60.0) as client,
    ):
        queue = client.queue("jobs")

        def fill_to_the_limit() -> None:
            with suppress(OutOfMemory):
                while True:
                    queue.produce_many(payloads)

        fill_to_the_limit()
        wait_until(lambda: has_all_in_sync(cluster), "all replicas are in sync")
        away = next(name for name in cluster.names if name != cluster.leader_of_queue("jobs"))
        cluster.stop(away)
        for _ in range(45):  # more than a leader keeps in its log, so the node needs a snapshot
            queue.ack_many(queue.consume_many(_BATCH))
            queue.produce_many(payloads[:-1])
        fill_to_the_limit()
        cluster.start(away)
        cluster.wait_healthy(120.0)
        wait_until(lambda: has_all_in_sync(cluster), "all replicas are in sync")
        assert peak_mib(cluster, away) < 2 * limit_mib


def test_memory_and_disk_space_return_after_a_purge() -> None:
    with LocalCluster(1, data_dir=True) as cluster, cluster.connect(timeout=60.0) as client:
        empty_mib = resident_mib(cluster, "n1")
        for number in range(100):  # the keys lie between the messages, so that the heap cannot simply shrink
            client.queue("jobs").produce_many([bytes(10_000)] * 100)
            client.set(f"key:{number}", bytes(10_000))
        client.queue("jobs").purge()
        wait_until(lambda: resident_mib(cluster, "n1") < empty_mib + 30, "the memory has returned")
        wait_until(lambda: int(ask_status(cluster.addresses["n1"], 30.0)["disk_bytes"]) < 2**22, "the log is short")


def test_clients_that_close_free_the_memory_of_their_write_sessions() -> None:
    keys = [f"key:{number}" for number in range(1_000)]
    with LocalCluster(1, partitions=256) as cluster:

        def memory_bytes() -> int:
            return int(ask_status(cluster.addresses["n1"], 30.0)["memory_bytes"])

        with ExitStack() as clients:
            for _ in range(35):
                clients.enter_context(cluster.connect(timeout=60.0)).delete_many(keys)
            assert memory_bytes() > 0
        wait_until(lambda: memory_bytes() == 0, "the sessions are closed")
