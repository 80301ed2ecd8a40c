"""Real processes that store their replicas: what the next one has after `kill -9` and after SIGTERM."""

import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event

import pytest

import gimmal
from gimmal.testing import LocalCluster
from tests.integration.node.test_node_process import node
from tests.integration.waiting import wait_until


@pytest.mark.slow
def test_keys_and_queues_outlive_the_process_and_each_increment_counts_once(tmp_path: Path) -> None:
    flags = f"--data-dir={tmp_path / 'data'}", "--storage=disk"
    is_over = Event()

    def count(client: gimmal.Client) -> int:
        calls = 0
        while not is_over.is_set():
            calls += 1
            client.incr("calls", timeout=60)
        return calls

    with ExitStack() as nodes, ThreadPoolExecutor(4) as pool:
        one = first = nodes.enter_context(node(tmp_path, *flags))
        one.wait_until_serving()
        addresses = f"--client={first.client}", f"--peer={first.peer}"
        with gimmal.connect(first.client) as client:
            client.set("short", 1, ttl=600)
            client.set("long", {"name": "Ada"})
            client.queue("tasks").produce("first")
            assert int(first.status()["disk_bytes"]) > 0
            counting = [pool.submit(count, client) for _ in range(4)]
            try:
                for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
                    before = client.get("calls", 0, timeout=60)
                    one.process.send_signal(number)
                    one.end()
                    one = nodes.enter_context(node(tmp_path, *flags, *addresses, "--fsync=interval"))
                    assert client.get("calls", 0, timeout=60) >= before
            finally:
                is_over.set()
                calls = sum(counted.result() for counted in counting)
            assert client.get("calls") == calls
            assert client.get("long") == {"name": "Ada"}
            assert 0 < client.ttl("short") < 600
            message = client.queue("tasks").consume()
            assert message is not None
            assert message.payload == "first"


@pytest.mark.slow
def test_a_node_that_stores_nothing_refuses_the_replicas_of_an_earlier_process(tmp_path: Path) -> None:
    flag = f"--data-dir={tmp_path / 'data'}"
    with node(tmp_path, flag, "--storage=disk") as one:
        one.wait_until_serving()
        with gimmal.connect(one.client) as client:
            client.set("key", 1)
    with node(tmp_path, flag, "--storage=memory") as other:
        assert other.end() == 2
        assert "has the replicas of node node1, which a node with storage 'memory' would lose" in other.log()


def test_no_acknowledged_write_is_lost_when_all_nodes_are_killed() -> None:
    written: dict[str, int] = {}

    def write(cluster: LocalCluster, writer: int) -> None:
        with suppress(gimmal.GimmalError), cluster.connect() as client:
            for number in range(1_000_000):
                client.set(f"{writer}:{number}", number)
                written[f"{writer}:{number}"] = number

    with LocalCluster(3, partitions=16, data_dir=True, storage="disk") as cluster, ThreadPoolExecutor(3) as pool:
        writing = [pool.submit(write, cluster, writer) for writer in range(3)]
        wait_until(lambda: len(written) >= 30, "30 writes were acknowledged")
        for name in cluster.names:
            cluster.kill(name)
        for done in writing:
            done.result()
        for name in cluster.names:
            cluster.start(name)
        with cluster.connect(timeout=60) as client:
            assert client.get_many(list(written), timeout=60) == written
            assert not any(partition.has_lost_writes for partition in client.cluster().partitions)


@pytest.mark.slow
def test_a_deleted_log_is_not_an_empty_store(tmp_path: Path) -> None:
    flag = f"--data-dir={tmp_path / 'data'}"
    with node(tmp_path, flag) as one:
        one.wait_until_serving()
        with gimmal.connect(one.client) as client:
            client.set("key", 1)
    shutil.rmtree(tmp_path / "data" / "log")
    with node(tmp_path, flag) as other:
        wait_until(lambda: other.status().get("state") == "serving", "the node is registered")
        assert "damaged: the folder was deleted" in other.log()
        with gimmal.connect(other.client) as client, pytest.raises(gimmal.GimmalError, match="no leader"):
            client.get("key", timeout=3)


@pytest.mark.slow
def test_a_disk_that_is_replaced_after_a_clean_stop_needs_no_operator(tmp_path: Path) -> None:
    written = {f"key:{number}": number for number in range(50)}
    with LocalCluster(3, data_dir=tmp_path, partitions=4) as cluster:
        cluster.stop("n1")
        with cluster.connect(timeout=60) as client:
            client.set_many(written)
        cluster.stop("n2")
        cluster.kill("n3")
        shutil.rmtree(tmp_path / "n3")
        for name in cluster.names:
            cluster.start(name)
        with cluster.connect(timeout=60) as client:
            assert client.get_many(written) == written
            assert not any(partition.has_lost_writes for partition in client.cluster().partitions)
