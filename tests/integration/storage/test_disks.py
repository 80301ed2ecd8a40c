"""Slow and full disks: the other nodes continue, and each node recovers without a restart.

`tests/integration/power/sitecustomize.py` limits the disks.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gimmal.admin.requests import ask_status
from gimmal.errors import GimmalError, OutOfDisk
from gimmal.node.storage.flusher import CONFIRM_AFTER_S
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.power_loss import PowerLosses
from tests.integration.waiting import wait_until
from tests.integration.writes import COUNTERS, Writes

SLOW_S = 1.0
SHORT_BYTES = 400 * 1024 * 1024  # below 512 MiB other nodes lead, and below 256 MiB new data is refused
REFUSING_BYTES = 200 * 1024 * 1024
SLOW_WRITES = 5
READS_PER_WRITE = 4

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def power(directories: Path, monkeypatch: pytest.MonkeyPatch) -> PowerLosses:
    return PowerLosses(directories, monkeypatch)


@pytest.fixture
def cluster(power: PowerLosses) -> Iterator[LocalCluster]:
    with LocalCluster(3, partitions=16, data_dir=True) as started:
        yield started
        wait_until(lambda: has_all_in_sync(started), "all replicas are in sync")
        assert started.compare_replicas().is_good


def fact(cluster: LocalCluster, name: str, which: str) -> int:
    return int(ask_status(cluster.addresses[name], 30.0)[which])


def wait_for_writes(writes: Writes, count: int) -> None:
    enough = writes.acknowledged.total() + count
    wait_until(lambda: writes.acknowledged.total() >= enough, f"{count} more increments")


def are_logs_at_rest(cluster: LocalCluster) -> bool:
    """Return whether no log grows. After its start, each node still stores its commit positions."""
    before = [fact(cluster, name, "disk_bytes") for name in cluster.names]
    time.sleep(1.5 * CONFIRM_AFTER_S)
    return before == [fact(cluster, name, "disk_bytes") for name in cluster.names]


def accepts_data(cluster: LocalCluster) -> bool:
    try:
        with cluster.connect(timeout=30.0) as client:
            client.set_many({f"new:{key}": 0 for key in COUNTERS})
    except GimmalError:
        return False
    return True


@pytest.mark.alone
def test_slow_disks_of_all_nodes_delay_only_writes(cluster: LocalCluster, power: PowerLosses) -> None:
    wait_until(lambda: are_logs_at_rest(cluster), "the nodes have finished the writes of their start")
    reads, term = 0, fact(cluster, "n1", "meta_term")
    power.limit("slow", SLOW_S)  # between two writes, so that the first slow one is that of all nodes
    with Writes(cluster.connect).running() as writes, cluster.connect(timeout=30.0) as client:
        wait_until(
            lambda: all(fact(cluster, name, "disk_write_us_max") >= SLOW_S * 1e6 for name in cluster.names),
            "the event loop of each node has waited for its disk",
        )
        enough = writes.acknowledged.total() + SLOW_WRITES
        while writes.acknowledged.total() < enough:
            client.get_many(COUNTERS)
            reads += 1
        power.lift("slow")
    assert fact(cluster, "n1", "meta_term") == term, "\n".join(map(cluster.logs, cluster.names))
    assert reads >= READS_PER_WRITE * SLOW_WRITES
    assert not any("fenced" in cluster.logs(name) for name in cluster.names)


def test_the_leader_of_the_meta_group_is_replaced_with_slow_disks(cluster: LocalCluster, power: PowerLosses) -> None:
    (leader,) = (name for name, at in cluster.addresses.items() if ask_status(at, 30.0)["meta_role"] == "leader")
    with cluster.connect(timeout=60.0) as client:
        power.limit("slow", SLOW_S)
        cluster.kill(leader)
        client.set_many(dict.fromkeys(COUNTERS, 1))
    power.lift("slow")
    cluster.start(leader)
    cluster.wait_healthy()


def test_a_node_with_a_slow_disk_leads_nothing(cluster: LocalCluster, power: PowerLosses) -> None:
    with Writes(cluster.connect).running() as writes:
        power.limit("slow", SLOW_S, "n1")
        wait_until(lambda: fact(cluster, "n1", "partitions_led") == 0, "the other nodes lead all partitions")
        wait_for_writes(writes, len(COUNTERS) // 2)
        power.lift("slow")
        wait_until(lambda: fact(cluster, "n1", "partitions_led") > 0, "n1 leads partitions again")


def test_one_full_disk_stops_nothing_and_full_disks_of_all_nodes_only_new_data(
    cluster: LocalCluster, power: PowerLosses
) -> None:
    with Writes(cluster.connect).running() as writes:
        power.limit("free", SHORT_BYTES, "n1")
        wait_until(lambda: fact(cluster, "n1", "partitions_led") == 0, "the other nodes lead all partitions")
        power.limit("free", 0, "n1")
        wait_for_writes(writes, 3 * len(COUNTERS))
        assert "writes wait for disk space" in cluster.logs("n1")
        power.limit("free", SHORT_BYTES)
    power.limit("free", REFUSING_BYTES)
    wait_until(
        lambda: all(ask_status(address, 30.0)["disk_refusal"] for address in cluster.addresses.values()),
        "all nodes refuse new data",
    )
    with cluster.connect(timeout=30.0) as client:
        assert client.get_many(COUNTERS) == dict(writes.acknowledged)
        with pytest.raises(OutOfDisk):
            client.set("new", 0)
        assert client.delete(COUNTERS[0])
    power.lift("free")
    wait_until(lambda: accepts_data(cluster), "new data is accepted")
