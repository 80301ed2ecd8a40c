"""Faults of containers and of their network: `make faults-docker FULL=1`.

`--tries` is the number of repetitions of each measurement, 10 by default in that target. After a container is killed,
writes must continue within 3 s.
"""

import time
from collections.abc import Callable, Iterator

import pytest

from tests.docker.containers import HarshCluster
from tests.docker.images import Images
from tests.docker.load import Load, under_load
from tests.integration.faults.plan import Kind

WRITES_WITHIN_S = 3.0
FAULT_S = 10.0
DELAY_S = 0.15
LOSS = 0.1
SMALL_DISK = "size=1m,uid=10001,gid=10001"

pytestmark = pytest.mark.timeout(900)
Report = Callable[[str], None]


@pytest.fixture(scope="module")
def tries(request: pytest.FixtureRequest) -> int:
    return int(request.config.getoption("--tries"))


@pytest.fixture(params=[False, True], ids=["in memory", "with volumes"])
def cluster(request: pytest.FixtureRequest, images: Images) -> Iterator[HarshCluster]:
    """New nodes for each test, because the time for which a slow node is kept out doubles with each of its faults."""
    with HarshCluster(images.node, data_dir=request.param) as three:
        yield three


def test_writes_continue_within_3_s_after_a_kill(cluster: HarshCluster, tries: int, report: Report) -> None:
    with under_load(cluster, report) as load:
        for number in range(tries):
            name = cluster.names[number % len(cluster.names)]
            cluster.wait_in_sync()
            with load.fault(Kind.KILL, name):
                cluster.kill(name)
                load.wait_until_all_is_written()
            cluster.start(name)
    assert load.longest_gap_s(Kind.KILL) <= WRITES_WITHIN_S


def test_a_container_paused_for_10_s(cluster: HarshCluster, report: Report) -> None:
    with under_load(cluster, report) as load:
        for name in cluster.names:
            cluster.wait_in_sync()
            with load.fault(Kind.PAUSE, name):
                cluster.pause(name)
                time.sleep(FAULT_S)
                cluster.resume(name)


def test_a_container_disconnected_for_10_s(cluster: HarshCluster, report: Report) -> None:
    with under_load(cluster, report) as load:
        for name in cluster.names:
            cluster.wait_in_sync()
            with load.fault(Kind.ISOLATE_ALL, name):
                cluster.disconnect(name)
                time.sleep(FAULT_S)
                cluster.reconnect(name)


@pytest.mark.parametrize("one_way", [False, True], ids=["both ways", "one way"])
def test_a_network_partition(cluster: HarshCluster, one_way: bool, report: Report) -> None:
    first, *others = cluster.names
    with under_load(cluster, report) as load:
        for side in ([first], others):
            cluster.wait_in_sync()
            with load.fault(Kind.CUT_ONE_WAY if one_way else Kind.CUT, *side):
                cluster.partition(side, [name for name in cluster.names if name not in side], one_way=one_way)
                time.sleep(FAULT_S)
                cluster.heal()


def test_a_partition_between_two_of_three_nodes(cluster: HarshCluster, report: Report) -> None:
    first, second, _ = cluster.names
    description = f"cut the link between {first} and {second}"
    with under_load(cluster, report) as load, load.fault(Kind.CUT, first, second, description=description):
        cluster.partition([first], [second])
        time.sleep(FAULT_S)
        cluster.heal()


@pytest.mark.parametrize(("delay_s", "loss"), [(DELAY_S, 0.0), (0.0, LOSS)], ids=["late", "lost"])
def test_delayed_and_lost_packets(cluster: HarshCluster, delay_s: float, loss: float, report: Report) -> None:
    first, *others = cluster.names
    description = f"delay the packets of {first} by {delay_s:g} s, and drop {loss:.0%} of them"
    with under_load(cluster, report) as load, load.fault(Kind.SLOW, first, description=description):
        for other in others:
            cluster.degrade(first, other, delay_s, loss=loss)
            cluster.degrade(other, first, delay_s, loss=loss)
        time.sleep(FAULT_S)
        cluster.heal()


def test_a_rolling_restart_fails_no_operation(cluster: HarshCluster, report: Report) -> None:
    with under_load(cluster, report) as load:
        for name in cluster.names:
            restart(cluster, load, name, cluster.start)
    assert not load.errors


def test_a_rolling_restart_in_new_containers_fails_no_operation(cluster: HarshCluster, report: Report) -> None:
    with under_load(cluster, report) as load:
        for name in cluster.names:
            restart(cluster, load, name, cluster.replace)
    assert not load.errors


def restart(cluster: HarshCluster, load: Load, name: str, start: Callable[[str], None]) -> None:
    """Stop a node with SIGTERM, restart it, and wait until all replicas are in sync."""
    with load.fault(Kind.RESTART, name):
        cluster.stop(name)
        assert cluster.container(name).wait()["StatusCode"] == 0, cluster.log_tail(name)
        start(name)
        cluster.wait_in_sync()


def test_a_full_disk_stops_one_node_and_loses_no_write(images: Images, report: Report) -> None:
    with HarshCluster(images.node, small_disk=("n1", SMALL_DISK)) as cluster:
        with under_load(cluster, report) as load:
            cluster.container("n1").exec_run(["sh", "-c", "cat /dev/zero >/data/full"])
            joining = cluster.add_node()
            with load.fault(Kind.KILL, "n1", description="fill the disk of n1"):
                while "n1" in cluster.pids:  # each restart of a node is journaled, until the journal exceeds the disk
                    cluster.stop(joining)
                    cluster.start(joining)
                    cluster.wait_until_serving(joining)
                load.wait_until_all_is_written()
            cluster.restart("n1")  # with an empty disk
        assert "No space left on device" in cluster.logs("n1")
