"""The units under a real systemd. Three containers are the machines of `docs/how-to/deployment.md`."""

import re
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import pytest

from tests import doc_pages
from tests.docker.images import BUILD_S, ROOT, NoImagesError, build_image, find_base_image
from tests.integration.cluster.test_three_machines import blocks
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.timeout(BUILD_S + 600)

IMAGE = "gimmal-tests-systemd"
FOR_SYSTEMD = ("--cap-add=SYS_ADMIN", "--cgroupns=private", "--security-opt=apparmor=unconfined", "--tmpfs=/run")
# Docker mounts the container's own cgroup read-only, but systemd has to write to it.
BOOT = "umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && container=docker exec /lib/systemd/systemd"
SETTINGS = "/etc/gimmal/gimmal.toml"
IN_SYNC = f"gimmal health --in-sync --timeout 30 --config {SETTINGS}"
WRITES_UNTIL_REPLACED = """
import socket, gimmal
with gimmal.connect("m5,m6,m7", key_file="/opt/ops.key", timeout=60) as db:
    db.set_many({f"key:{number}": 1 for number in range(1000)})
    while any(name.startswith(socket.gethostname()) for name in db.cluster().voters):
        db.incr("count")
"""
WRITER = """
import select, sys, gimmal
with gimmal.connect("m5,m6,m7", key_file="/opt/ops.key") as db:
    count = db.incr("count")
    print("writing", flush=True)
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        db.set_many({f"key:{number}": count for number in range(16)})
        count += 1
        assert db.incr("count") == count
"""


def docker(*words: str) -> str:
    done = subprocess.run(["docker", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


class Machine(NamedTuple):
    container: str

    def run(self, script: str) -> str:
        return docker("exec", self.container, "sh", "-ec", f"cd /opt; PATH=$PATH:/opt/gimmal/bin; {script}")

    def wait_for(self, command: str) -> None:
        wait_until(lambda: self.run(f"({command}) >/dev/null || echo failed") == "", command, patience_s=180)


@contextmanager
def machines_with(settings: str, installation: str) -> Iterator[list[Machine]]:
    """Set up the machines one after the other. They share /opt, which has the package and the credentials."""
    try:
        build_image(find_base_image(), IMAGE, "tests/docker/systemd/Dockerfile", "tests/docker/systemd")
    except NoImagesError as reason:
        pytest.skip(str(reason))
    credentials, *_ = blocks("bash")
    package, service = re.split("(?=sudo useradd)", installation)
    name, machines = f"gimmal-tests-{uuid.uuid4().hex[:8]}", list[Machine]()
    options = (*FOR_SYSTEMD, f"--network={name}", f"--volume={name}:/opt", f"--volume={ROOT}:/source:ro")
    with ExitStack() as stack:
        for kind in ("network", "volume"):
            stack.callback(docker, kind, "rm", docker(kind, "create", name))
        for host in ("m5", "m6", "m7"):
            names = f"--network-alias={host}", f"--hostname={host}"
            machine = Machine(docker("run", "--detach", *names, *options, IMAGE, "sh", "-c", BOOT))
            stack.callback(docker, "rm", "--force", machine.container)
            machine.wait_for("systemctl is-active multi-user.target")
            if not machines:
                machine.run(f"ln -s /source/compose; (cd /source; {package}); {credentials}")
            own = settings.replace("10.0.0.7", host, 1).replace("10.0.0.", "m")
            machine.run(f"cat >gimmal.toml <<'END'\n{own}\nEND")
            machine.run(service)
            machines.append(machine)
        machines[0].run("GIMMAL_KEY_FILE=ops.key gimmal init --seeds m5,m6,m7 --timeout 180")
        yield machines


@pytest.fixture(scope="module")
def installed() -> Iterator[list[Machine]]:
    (_, _, _, installation, *_), (settings,) = blocks("bash"), blocks("toml")
    with machines_with(settings, installation) as found:
        yield found


@pytest.fixture
def machines(installed: list[Machine]) -> list[Machine]:
    for machine in installed:
        machine.wait_for(IN_SYNC)
    return installed


def test_any_host_with_four_nodes_may_fail_after_another_has_rebooted() -> None:
    page = (ROOT / "docs" / "how-to" / "large-hosts.md").read_text(encoding="utf-8")
    (installation, _, doctor), (settings,), (output,) = (blocks(tag, page) for tag in ("bash", "toml", "text"))
    doctor = f"GIMMAL_URL=m5,m6,m7 GIMMAL_KEY_FILE=ops.key {doctor.strip()}"
    with machines_with(settings, installation) as hosts:
        for host in hosts:
            host.wait_for(doctor)
            assert doc_pages.complaint_about_output(doc_pages.Command(0, doctor, output), 0, host.run(doctor)) is None
            host.run("systemctl kill --signal KILL 'gimmal@*'; systemctl stop 'gimmal@*'")
            docker("exec", host.container, "/opt/gimmal/bin/python", "-c", WRITES_UNTIL_REPLACED)
            host.run("systemctl start gimmal@7700 gimmal@7710 gimmal@7720 gimmal@7730")


def test_a_loop_of_restarts_fails_no_write(machines: list[Machine]) -> None:
    command = ["docker", "exec", "--interactive", machines[0].container, "/opt/gimmal/bin/python", "-c", WRITER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline() == "writing\n"
        for machine in machines:
            assert machine.run("systemctl restart gimmal; systemctl show -P StatusText gimmal") == "serving, in sync"
    assert writer.returncode == 0


def test_a_stopped_cluster_starts_one_machine_at_a_time(machines: list[Machine]) -> None:
    for verb in ("stop", "start"):
        for machine in machines:
            machine.run(f"systemctl {verb} gimmal")
    machines[0].wait_for(IN_SYNC)


def test_the_command_of_the_page_stops_no_second_node(machines: list[Machine]) -> None:
    first, second, _ = machines
    restart = blocks("bash")[-1]
    first.run("systemctl stop gimmal")
    with pytest.raises(AssertionError, match="node m6 at m6:7700"):
        second.run(restart)
    first.run("systemctl start gimmal")
    second.wait_for(restart.strip())


def test_a_restart_fails_for_an_invalid_setting(machines: list[Machine]) -> None:
    machine = machines[0]
    machine.run(f"echo 'max_memroy = 1' >>{SETTINGS}; ! systemctl restart gimmal")
    machine.run(f"sed -i /max_memroy/d {SETTINGS}; systemctl restart gimmal")
    problems = machine.run("journalctl --unit gimmal --priority warning")
    assert "unknown setting 'max_memroy'" in problems
    assert "node m5 started" not in problems


def test_a_node_survives_sighup_and_returns_after_other_signals(machines: list[Machine]) -> None:
    machine, show_pid = machines[0], "systemctl show -P MainPID gimmal"
    pid = machine.run(show_pid)
    machine.run("systemctl kill --signal HUP gimmal")
    machine.wait_for("journalctl --unit gimmal --grep 'SIGHUP ignored'")
    assert machine.run(show_pid) == pid
    machine.run("systemctl kill --signal TERM gimmal")
    machine.wait_for(f"test $({show_pid}) != {pid} && systemctl is-active gimmal")
