"""The files for Docker Compose: they are valid, and their settings are valid for a node.

Whether containers come up with them is tested with containers, in `tests/docker`.
"""

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from gimmal.node.config import NodeConfig, load_config
from gimmal.system.memory import PROCESS_FACTOR

pytestmark = pytest.mark.slow

COMPOSE = Path(__file__).resolve().parents[2] / "compose"


def services() -> dict[str, Any]:
    text = (COMPOSE / "compose.yaml").read_text(encoding="utf-8")
    described = yaml.safe_load(re.sub(r"\$\{\w+:-([^}]*)\}", r"\1", text))
    return dict(described["services"])


def settings_of(environment: dict[str, str | None]) -> NodeConfig:
    """Return the configuration of a node with these environment variables. Those without a value are set by users."""
    return load_config({}, {name: value for name, value in environment.items() if value is not None})


@pytest.mark.parametrize(("name", "port"), [("node1", 7700), ("node2", 7710), ("node3", 7720)])
def test_a_node_of_compose_is_reached_from_inside_and_from_the_host(name: str, port: int) -> None:
    service = services()[name]
    config = settings_of(service["environment"])
    assert (config.name, config.bootstrap_expect) == (name, 3)
    assert config.advertise_client == f"{name}:7700"
    assert dict(config.networks) == {
        "internal": (f"{name}:7700", f"{name}:7702"),
        "host": (f"127.0.0.1:{port}", f"127.0.0.1:{port + 2}"),
    }
    assert service["ports"] == [f"127.0.0.1:{port + offset}:{7700 + offset}" for offset in (0, 2, 3, 4)]


def test_additional_nodes_of_compose_join_the_first_three() -> None:
    extra = services()["extra"]
    seeds = [f"node{number}:7701" for number in (1, 2, 3)]
    addresses = {"GIMMAL_ADVERTISE": "a"}
    config = settings_of(extra["environment"] | addresses)  # the command sets these
    assert config.bootstrap_expect == 0
    assert list(config.join) == seeds


@pytest.mark.parametrize("name", ["node1", "node2", "node3", "extra"])
def test_a_node_of_compose_has_keys_and_a_memory_limit(name: str) -> None:
    service = services()[name]
    addresses = {"GIMMAL_ADVERTISE": "a"}
    config = settings_of(addresses | service["environment"])
    assert not config.insecure
    for file in (config.cluster_key_file, config.access_file, config.http_password_file):
        assert file is not None
        assert f"./secrets/nodes:{file.parent}:ro" in service["volumes"]
    assert (service["mem_limit"], config.max_memory) == (f"{PROCESS_FACTOR}g", 2**30)


def test_only_a_check_that_restarts_no_container_needs_a_majority() -> None:
    assert '"health", "--live"]' in (COMPOSE / "Dockerfile").read_text(encoding="utf-8")
    for name, awaited in (("node1", "auth"), ("extra", "init")):
        assert services()[name]["healthcheck"]["test"][-2:] == ["gimmal", "health"]
        assert list(services()[name]["depends_on"]) == [awaited]


@pytest.mark.parametrize(
    ("project", "files", "known_afterwards"),
    [
        ("compose", {}, "compose\n"),
        ("gimmal", {"nodes/cluster.key": "", "projects": "gimmal\n"}, "gimmal\n"),  # after `down --volumes`
        ("b", {"nodes/cluster.key": "", "projects": "a\r\nb\r\n"}, "a\nb\n"),
        ("compose", {"nodes/cluster.key": "", "projects": "gimmal\n"}, None),  # --env-file
        ("gimmal", {"nodes/cluster.key": "", "projects": "gimmal-2\n"}, None),
        ("b", {"nodes/cluster.key": "", "projects": "a", "init/done": ""}, "a\nb\n"),
        # 0.9.0 has kept no list.
        ("gimmal", {"nodes/cluster.key": ""}, None),
        ("gimmal", {"nodes/cluster.key": "", "init/done": ""}, "gimmal\n"),
        ("compose", {"nodes/cluster.key": "", "init/done": ""}, "compose\n"),
        ("compose", {"nodes/cluster.key": ""}, None),
    ],
)
def test_key_files_are_not_used_for_new_volumes_of_another_project(
    project: str, files: dict[str, str], known_afterwards: str | None, tmp_path: Path
) -> None:
    mount = f"9 8 254:0 /var/lib/docker/volumes/{project}_init/_data /init ro,relatime - ext4 /dev/vda rw\n"
    for name, text in (files | {"mounts": mount}).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(text.encode())
    (function,) = re.findall(r"(?ms)^check_project\(\).*?^check_project$", (COMPOSE / "auth.sh").read_text())
    script = "owner=$(id -u)\n" + function.replace("/proc/self/mountinfo", "mounts").replace("/init/done", "init/done")
    done = subprocess.run(["sh", "-euc", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    if known_afterwards is None:
        assert (done.returncode, "COMPOSE_PROJECT_NAME" in done.stderr) == (1, True)
    else:
        assert (done.returncode, (tmp_path / "projects").read_text()) == (0, known_afterwards)
    assert "init:/init:ro" in services()["auth"]["volumes"]
