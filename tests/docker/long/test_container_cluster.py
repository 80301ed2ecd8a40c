"""`ContainerCluster` behaves like `LocalCluster`, its faults act on packets, and it leaves nothing behind."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
from testcontainers.core.container import DockerContainer

from gimmal.admin.requests import ask_status
from gimmal.errors import GimmalError, InvalidArgument, NoRoute
from gimmal.testing import ContainerCluster, LocalCluster
from gimmal.testing.containers.engine import LABEL
from tests.docker.images import BUILD_S, Images
from tests.docker.test_as_a_user import docker
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.timeout(BUILD_S + 300)

_CONNECT = """
import socket, sys, time
began = time.monotonic()
try:
    socket.create_connection((sys.argv[1], 7700), 2)
    print(time.monotonic() - began)
except TimeoutError:
    print("inf")
"""


@pytest.mark.parametrize("in_containers", [False, True], ids=["processes", "containers"])
def test_one_test_runs_on_both_clusters(images: Images, in_containers: bool) -> None:
    cluster = ContainerCluster(image=images.node, data_dir=True) if in_containers else LocalCluster(data_dir=True)
    with cluster, cluster.connect(timeout=PATIENCE_S) as db:
        assert db.incr("count") == 1
        cluster.pause("n1")
        cluster.kill(*cluster.names)
        assert (cluster.pids, cluster.exit_status("n1")) == ({}, None)
        with pytest.raises(InvalidArgument, match="not running"):
            cluster.stop("n1")
        for name in cluster.names:
            cluster.start(name)
        cluster.wait_healthy()
        assert cluster.add_node() == "n4"
        cluster.pause("n2")
        cluster.stop("n2")
        cluster.forget("n2")
        cluster.wait_balanced()
        assert db.incr("count") == 2
        assert cluster.compare_replicas().is_good
        os.kill(cluster.pids["n3"], signal.SIGKILL)
        wait_until(lambda: cluster.exit_status("n3") == -signal.SIGKILL, "the exit is reported")


def test_faults_act_on_packets_and_only_they_need_privileges(images: Images) -> None:
    with ContainerCluster(image=images.node) as cluster:

        def connects_in_s(sender: str, receiver: str) -> float:
            return float(docker("exec", f"{cluster.network.name}-{sender}", "python3", "-c", _CONNECT, receiver))

        cluster.restart("n1")
        cluster.heal()
        cluster.wait_healthy()
        assert len(docker("ps", "--quiet", f"--filter=label={LABEL}={cluster.network.name}").split()) == 3
        cluster.slow("n1", "n3", 0.5)
        cluster.partition(["n1"], ["n2"], one_way=True)
        cluster.restart("n1")
        assert 0.5 <= connects_in_s("n1", "n3") < connects_in_s("n1", "n2") == float("inf")
        cluster.isolate("n3")
        assert connects_in_s("n2", "n3") == float("inf")
        ask_status(cluster.addresses["n3"], PATIENCE_S)
        cluster.isolate("n3", clients=True)
        with pytest.raises(NoRoute):
            ask_status(cluster.addresses["n3"], 1.0)
        cluster.heal()
        cluster.wait_healthy()


def test_reads_are_direct_until_their_node_is_cut_off(images: Images) -> None:
    with ContainerCluster(nodes=1, image=images.node) as cluster, cluster.connect() as db:
        direct_reads = db._current_network_client().direct_reads
        db.set("key", "value")
        wait_until(lambda: db.get("key") == "value" and direct_reads.answered, "a read is direct")
        cluster.isolate("n1", clients=True)
        with pytest.raises(GimmalError):
            db.get("key", timeout=1.0)


def test_a_container_of_the_user_joins_the_network_and_outlives_it(images: Images) -> None:
    with ContainerCluster(nodes=1, image=images.node) as cluster, cluster.connect() as db:
        service = DockerContainer(images.node).with_command("subscribe news")
        with service.with_network(cluster.network).with_env("GIMMAL_URL", cluster.internal_seeds):
            wait_until(lambda: db.publish("news", "hello") == 1, "the service has subscribed")
            cluster.close()
            assert cluster.network.name not in docker("network", "ls")


@pytest.mark.parametrize("containers", [1, 4], ids=["while starting", "with faults"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["Ctrl-C", "killed"])
def test_nothing_is_left_behind(images: Images, number: int, containers: int) -> None:
    def existing(*kinds: str) -> set[str]:
        return {one for kind in kinds for one in docker(*kind.split(), "--quiet").split()}

    kinds = f"ps --all --filter=label={LABEL}", f"network ls --filter=label={LABEL}", "volume ls"
    before = existing(*kinds)
    program = (
        "import signal, gimmal.testing\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
        f"gimmal.testing.ContainerCluster(image={images.node!r}).isolate('n1')\n"
        "signal.pause()"
    )
    with subprocess.Popen([sys.executable, "-c", program], start_new_session=True) as process:
        try:
            wait_until(lambda: len(existing(kinds[0]) - before) >= containers, "the containers exist")
        finally:
            while process.poll() is None:  # an impatient user also interrupts the clean-up
                os.killpg(process.pid, number)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(0.2)
    wait_until(lambda: existing(*kinds) <= before, "all is removed")
