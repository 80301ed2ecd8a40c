"""The files for Docker Compose and Kubernetes: they are valid, and their settings are valid for a node.

Whether containers come up with them is tested with containers, in `tests/docker`.
"""

import re
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from gimmal.node.config import NodeConfig, load_config

COMPOSE = Path(__file__).resolve().parents[2] / "compose"
KUBERNETES_VERSION = "1.31"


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
    assert service["ports"] == [f"127.0.0.1:{port}:7700", f"127.0.0.1:{port + 2}:7702"]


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
    for file in (config.cluster_key_file, config.access_file):
        assert file is not None
        assert f"./secrets/nodes:{file.parent}:ro" in service["volumes"]
    assert (service["mem_limit"], config.max_memory) == ("2g", 2**30)


def resources() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((COMPOSE / "kubernetes" / "gimmal.yaml").read_text(encoding="utf-8")))


@pytest.mark.parametrize("resource", resources(), ids=lambda resource: f"{resource['kind']}")
def test_the_kubernetes_example_is_valid(resource: dict[str, Any]) -> None:
    kubernetes_validate.validate(resource, KUBERNETES_VERSION, strict=True)


def test_the_validator_detects_a_wrong_field() -> None:
    *_, stateful_set = resources()
    stateful_set["spec"]["template"]["spec"]["containers"][0]["livenessProbes"] = {}
    with pytest.raises(kubernetes_validate.ValidationError, match="livenessProbes"):
        kubernetes_validate.validate(stateful_set, KUBERNETES_VERSION, strict=True)


def test_the_kubernetes_example_has_valid_node_settings() -> None:
    *_, stateful_set = resources()
    name = "gimmal-1"
    pod, fields = stateful_set["spec"]["template"]["spec"], {"metadata.name": name, "metadata.namespace": "db"}
    environment: dict[str, Any] = {}
    for variable in pod["containers"][0]["env"]:  # a value can refer to earlier variables only
        value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], value)
    config = settings_of(environment)
    assert config.name == name
    assert config.expect == stateful_set["spec"]["replicas"]
    assert config.advertise_peer in config.join
    assert config.advertise_client == "gimmal-1.gimmal-nodes.db.svc:7700", "it resolves in other namespaces"
    assert pod["enableServiceLinks"] is False


def test_the_nodes_of_the_kubernetes_example_have_keys() -> None:
    *_, stateful_set = resources()
    pod = stateful_set["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    config = settings_of({one["name"]: one["value"] for one in container["env"] if "FILE" in one["name"]})
    mounted = {Path(mount["mountPath"]) for mount in container["volumeMounts"] if "subPath" not in mount}
    assert config.cluster_key_file is not None
    assert config.access_file is not None
    assert config.http_password_file is not None
    assert {config.cluster_key_file.parent, config.access_file.parent, config.http_password_file.parent} < mounted
    assert {volume["name"] for volume in pod["volumes"]} == {"key", "access", "http"}


def test_the_probes_of_the_kubernetes_example_reach_the_http_port() -> None:
    *_, stateful_set = resources()
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    probes = [container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "readiness", "liveness")]
    assert [probe["path"] for probe in probes] == ["/healthz", "/readyz", "/healthz"]
    for probe in probes:
        assert {"name": "GIMMAL_HTTP", "value": f"0.0.0.0:{ports[probe['port']]}"} in container["env"]


def test_nodes_that_are_not_ready_find_each_other_in_kubernetes() -> None:
    """No node is ready without a majority, so nothing that forms one may wait for readiness."""
    *others, stateful_set = resources()
    assert stateful_set["spec"]["podManagementPolicy"] == "Parallel"
    assert {one["spec"].get("publishNotReadyAddresses") for one in others if one["kind"] == "Service"} == {True}


def test_only_a_check_that_restarts_no_container_needs_a_majority() -> None:
    assert '"health", "--live"]' in (COMPOSE / "Dockerfile").read_text(encoding="utf-8")
    for name in ("node1", "extra"):
        assert services()[name]["healthcheck"]["test"][-2:] == ["gimmal", "health"]
        assert list(services()[name]["depends_on"]) == ["auth"]
