"""One node from `docker run`, with no setting but `GIMMAL_INSECURE`, behind a port that Docker chooses."""

import os
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

import gimmal
from gimmal.system.ports import free_ports
from tests.docker.images import BUILD_S, Images
from tests.docker.test_as_a_user import docker
from tests.integration.client.test_replaced_cluster import check_clients_of_replaced_node
from tests.integration.cluster.test_init import wait_for_empty_directory
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.timeout(BUILD_S + 300)

_APPLICATION = """
import subprocess, sys, threading, gimmal

app = gimmal.App("visits")

@app.job
def visit() -> None:
    with gimmal.connect(timeout=60) as db:
        db.publish("visits", db.incr("visits"))

def main():
    heard = threading.Event()
    with gimmal.connect(timeout=60) as db, db.subscribe("visits", lambda *_: heard.set()):
        visit.enqueue()
        with subprocess.Popen([sys.executable, "-m", "gimmal", "worker", "visits:app"]) as worker:
            heard.wait(60)
            worker.terminate()
    assert heard.is_set()
"""


@pytest.mark.parametrize(
    "options", [[], ["--env=GIMMAL_ADVERTISE=node.invalid"]], ids=["routed", "as on Docker Desktop"]
)
def test_a_container_serves_the_host_and_other_containers(images: Images, options: list[str], tmp_path: Path) -> None:
    name, program = f"gimmal-tests-{uuid.uuid4().hex[:8]}", ["-c", "import visits; visits.main()"]
    (tmp_path / "visits.py").write_text(_APPLICATION)
    tmp_path.chmod(0o755)

    def run_node(*more: str) -> str:
        usual = "-e", "GIMMAL_INSECURE=true", "-p", "127.0.0.1::7700", "-v", f"{name}:/data"
        docker("run", "--detach", "--name", name, *usual, *options, *more, images.node)
        return docker("port", name, "7700")

    with ExitStack() as stack:
        stack.callback(docker, "network", "rm", docker("network", "create", name))
        stack.callback(docker, "volume", "rm", name)
        stack.callback(docker, "rm", "--force", name)
        environment = {**os.environ, "GIMMAL_URL": run_node()}
        assert docker("exec", name, "gimmal", "init").startswith("created cluster")
        subprocess.run([sys.executable, *program], cwd=tmp_path, env=environment, check=True)
        docker("exec", name, "gimmal", "health")
        docker("rm", "--force", name)
        seed = run_node("--network", name)  # with another address
        inside = f"--network={name}", f"--env=GIMMAL_URL={name}", f"--volume={tmp_path}:/app", "--workdir=/app"
        docker("run", "--rm", *inside, "--entrypoint=python3", images.node, *program)
        with gimmal.connect(seed, timeout=PATIENCE_S) as db:
            assert db.get("visits") == 2


@pytest.mark.parametrize("storage", ["disk", "memory"])
def test_clients_continue_when_a_container_is_replaced_without_its_volume(images: Images, storage: str) -> None:
    name, (port,) = f"gimmal-tests-{uuid.uuid4().hex[:8]}", free_ports(1)

    def run_node(*more: str) -> None:
        usual = "-e", "GIMMAL_INSECURE=true", "-p", f"127.0.0.1:{port}:7700"
        docker("run", "--detach", "--name", name, *usual, f"--env=GIMMAL_STORAGE={storage}", *more, images.node)
        if storage == "disk":
            wait_for_empty_directory(f"127.0.0.1:{port}")
            docker("exec", name, "gimmal", "init")
        gimmal.connect(f"127.0.0.1:{port}", timeout=PATIENCE_S).close()

    def replace_node() -> None:
        docker("rm", "--force", "--volumes", name)
        run_node("--network", name)  # with another address

    with ExitStack() as stack:
        stack.callback(docker, "network", "rm", docker("network", "create", name))
        stack.callback(docker, "rm", "--force", "--volumes", name)
        run_node()
        check_clients_of_replaced_node(f"127.0.0.1:{port}", replace_node)
