"""The access rules of HTTP that a cluster on loopback does not show."""

from pathlib import Path

import pytest

from gimmal.errors import ConfigError
from gimmal.monitoring.http_server import HttpError, Request
from gimmal.monitoring.policy import Policy
from gimmal.node.config import NodeConfig
from gimmal.node.net.authenticator import AccessControl
from gimmal.security.key_pairs import ClusterKey, KeyPair

EXPOSED = "0.0.0.0:7703"
KEY = ClusterKey((KeyPair.create(),))


def request(**headers: str) -> Request:
    return Request("GET", "/", {"host": "localhost", **headers}, b"")


def test_an_exposed_address_needs_a_long_password(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="every application that reaches"):
        Policy(NodeConfig(http=EXPOSED), None)
    file = tmp_path / "password"
    file.write_text("short\n")
    with pytest.raises(ConfigError, match="too short"):
        Policy(NodeConfig(http=EXPOSED, http_password_file=file), None)
    file.write_text("long" * 4)
    policy = Policy(NodeConfig(http=EXPOSED, http_password_file=file), None)
    for authorization in ("", "Basic", "Basic é", "Basic a"):
        with pytest.raises(HttpError, match="send the HTTP password"):
            policy.check_viewer(request(authorization=authorization))


@pytest.mark.parametrize("host", ["localhost:80", "[::1]:7703", "10.0.0.5", "Node1:7703"])
def test_addresses_and_the_advertised_name_are_hosts_of_the_node(host: str) -> None:
    config = NodeConfig(http=EXPOSED, advertise_client="node1:7700", insecure=True)
    Policy(config, None).check_viewer(request(host=host))


def test_a_node_with_a_key_shows_nothing_without_a_password() -> None:
    with pytest.raises(HttpError, match="everything but probes"):
        Policy(NodeConfig(http=EXPOSED, insecure=True), AccessControl(KEY)).check_viewer(request())
