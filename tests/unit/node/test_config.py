"""Settings: the precedence of their sources, and errors that name the source and valid values."""

from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given, strategies as st

from gimmal.cluster.meta.parameters import LOST_AFTER_S
from gimmal.cluster.meta.state import REFUSE, START_EMPTY
from gimmal.cluster.table import Addresses
from gimmal.errors import ConfigError
from gimmal.node.clocks import read_clocks
from gimmal.node.config import SETTINGS, NodeConfig, load_config
from gimmal.node.control.lifecycle import check_registration, registration_of
from gimmal.node.core import NodeCore
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.setting_parsers import parse_address
from gimmal.replication.snapshot_transfer import COPY_RATE
from gimmal.system.endpoints import own_address
from gimmal.version import FEATURE_LEVEL

UUID = bytes(range(16))


def toml(folder: Path, text: str) -> Path:
    file = folder / "gimmal.toml"
    file.write_text(text)
    return file


def complaint(flags: dict[str, Any] | None = None, env: dict[str, str] | None = None, file: Path | None = None) -> str:
    with pytest.raises(ConfigError) as caught:
        load_config(flags or {}, env or {}, file)
    return str(caught.value)


def test_defaults() -> None:
    config = load_config({}, {})
    assert config == NodeConfig()
    assert (config.client, config.peer, config.pubsub) == ("127.0.0.1:7700", "127.0.0.1:7701", "127.0.0.1:7702")
    assert (config.max_entries, config.max_memory, config.policy) == (None, None, "refuse")


def test_flags_override_environment_file_and_defaults(tmp_path: Path) -> None:
    file = toml(tmp_path, 'name = "file"\nzone = "file"\nclient = "file:1"\n')
    env = {"GIMMAL_NAME": "env", "GIMMAL_ZONE": "env", "HOME": "elsewhere", "gimmal_name": "no"}
    config = load_config({"name": "flag", "zone": None}, env, file)
    assert (config.name, config.zone, config.client, config.weight) == ("flag", "env", "file:1", 1)


def test_the_file_may_be_named_in_the_environment(tmp_path: Path) -> None:
    file = toml(tmp_path, 'name = "file"\n')
    other = tmp_path / "other.toml"
    other.write_text('name = "other"\n')
    assert load_config({}, {"GIMMAL_CONFIG": str(file)}).name == "file"
    assert load_config({}, {"GIMMAL_CONFIG": str(file)}, other).name == "other", "the flag overrides the environment"
    assert load_config({}, {"GIMMAL_CONFIG": ""}).name == "node1"


GIVEN: dict[str, tuple[Any, str, Any]] = {  # setting -> value in a file, in the environment, result
    "name": ("n-1.a_b", "n-1.a_b", "n-1.a_b"),
    "client": ("[::1]:7700", "[::1]:7700", "[::1]:7700"),
    "peer": ("host.example:07701", "host.example:07701", "host.example:7701"),
    "pubsub": ("10.0.0.1:1", "10.0.0.1:1", "10.0.0.1:1"),
    "read_port": (7709, "7709", 7709),
    "http": (7703, "7703", "127.0.0.1:7703"),
    "http_password_file": ("password", "password", Path("password")),
    "advertise_client": ("n1.example:7700", "n1.example:7700", "n1.example:7700"),
    "advertise_peer": ("n1.example:7701", "n1.example:7701", "n1.example:7701"),
    "advertise_pubsub": ("n1.example:7702", "n1.example:7702", "n1.example:7702"),
    "networks": ("lan=h:1/h:2, wan=[::1]:3/[::1]:4",) * 2
    + ((("lan", Addresses("h:1", "h:2")), ("wan", Addresses("[::1]:3", "[::1]:4"))),),
    "bootstrap": (True, "yes", True),
    "expect": (3, "3", 3),
    "join": (["n1:7701", "n2:7701"], "n1:7701, n2:7701", ("n1:7701", "n2:7701")),
    "cluster_key_file": ("cluster.key", "cluster.key", Path("cluster.key")),
    "access_file": ("access.toml", "access.toml", Path("access.toml")),
    "insecure": (True, "yes", True),
    "data_dir": ("data/n1", "data/n1", Path("data/n1")),
    "storage": ("memory", "memory", "memory"),
    "fsync": ("always", "always", "always"),
    "zone": ("eu-1", "eu-1", "eu-1"),
    "weight": (3, "3", 3),
    "partitions": (16, "16", 16),
    "replicas": (2, "2", 2),
    "on_total_loss": ("empty", "empty", "empty"),
    "max_entries": (10, "10", 10),
    "max_memory": ("2gb", "2gb", 2 * 1024**3),
    "policy": ("lru", "lru", "lru"),
    "subscriber_backlog": ("8mb", "8mb", 8 * 1024**2),
    "copy_rate": ("8mb", "8mb", 8 * 1024**2),
    "connections_max": (500, "500", 500),
    "connections_per_address": (50, "50", 50),
    "lost_after_s": (2.5, "2.5", 2.5),
    "tolerated_latency_s": (0.2, "0.2", 0.2),
    "log_level": ("debug", "debug", "debug"),
}


def test_each_setting_can_come_from_each_source(tmp_path: Path) -> None:
    assert {*GIVEN, "listen", "advertise"} == set(SETTINGS)
    for name, (in_file, in_environment, expected) in GIVEN.items():
        file = toml(tmp_path, f"{name} = {str(in_file).lower() if in_file is True else repr(in_file)}\n")
        assert getattr(load_config({}, {}, file), name) == (
            tmp_path / expected if isinstance(expected, Path) else expected
        )
        for config in (
            load_config({}, {f"GIMMAL_{name.upper()}": in_environment}),
            load_config({name: in_file}, {}),
        ):
            assert getattr(config, name) == expected
            assert type(getattr(config, name)) is type(expected)


def test_an_unknown_setting_is_reported_with_its_source_and_valid_names(tmp_path: Path) -> None:
    for said, told in (
        (complaint({"colour": 1}), "as --colour"),
        (complaint(env={"GIMMAL_COLOUR": "red"}), "GIMMAL_COLOUR"),
        (complaint(file=toml(tmp_path, "colour = 1\n")), "gimmal.toml"),
        (complaint(file=toml(tmp_path, '[colour]\nname = "n1"\n')), "gimmal.toml"),
    ):
        assert "unknown setting 'colour'" in said
        assert told in said
        assert all(name in said for name in SETTINGS)


KUBERNETES = {
    "GIMMAL_SERVICE_HOST": "10.0.0.1",
    "GIMMAL_SERVICE_PORT": "7700",
    "GIMMAL_SERVICE_PORT_CLIENT": "7700",
    "GIMMAL_SERVICE_PORT_PEER_2": "7701",
    "GIMMAL_PORT": "tcp://10.0.0.1:7700",
    "GIMMAL_PORT_7700_TCP": "tcp://10.0.0.1:7700",
    "GIMMAL_PORT_7700_TCP_PROTO": "tcp",
    "GIMMAL_PORT_7700_TCP_PORT": "7700",
    "GIMMAL_PORT_7700_TCP_ADDR": "10.0.0.1",
    "GIMMAL_PORT_53_UDP_ADDR": "10.0.0.1",
}
"""Environment variables that Kubernetes sets for a Service named gimmal."""


def test_variables_of_kubernetes_services_are_ignored(tmp_path: Path) -> None:
    assert load_config({}, {**KUBERNETES, "GIMMAL_NAME": "n1"}) == NodeConfig(name="n1")
    for service in ("GIMMAL_REDIS", "GIMMAL_HTTP_METRICS"):
        assert load_config({}, {name.replace("GIMMAL", service): "1" for name in KUBERNETES}) == NodeConfig()
    assert "unknown setting 'port'" in complaint({"port": 7700})
    assert "unknown setting 'service_host'" in complaint(file=toml(tmp_path, 'service_host = "10.0.0.1"\n'))


@pytest.mark.parametrize(
    "name",
    [
        *("GIMMAL_PORTS", "GIMMAL_PORT_7700", "GIMMAL_PORT_CLIENT", "GIMMAL_PORT_7700_TCP_HOST", "GIMMAL_HOST"),
        *("GIMMAL_SERVICE", "GIMMAL_SERVICE_HOST_2", "GIMMAL_SERVICE_PORT_", "GIMMAL_CLIENT_PORT", "GIMMAL_port"),
    ],
)
def test_other_variables_with_the_prefix_are_errors(name: str) -> None:
    assert f"unknown setting {name.removeprefix('GIMMAL_').lower()!r}" in complaint(env={**KUBERNETES, name: "7700"})


BAD: dict[str, list[Any]] = {
    "listen": ["", "7700", 7700, ":7700", "h:", "h:0", "h:65534", "::1", "h:1,h:2", "a b", "tcp://h", "h\ni", True],
    "advertise": ["", "0.0.0.0", "*:7700", "[::]", "::", "0::0", "fd00:5:", 5, "h:65534", ["h"]],
    "name": ["", "a b", "-a", "a" * 64, "ä", "a\nb", "a/b", 5.0, True],
    "client": ["", "localhost", ":7700", "h:", "h:0", "h:65536", "h:-1", "h:+1", "h:1.5", "h:x", "h:\uff17", "h: 1"],
    "peer": ["tcp://127.0.0.1:7701", "a b:1", " :1", "h\n:1", 7701, None.__class__, ["h:1"], "h:" + "9" * 5_000],
    "pubsub": ["h:1,h:2", "h:1/"],
    "read_port": ["", 0, 65_536, -1, True, False, "h:7704", "no"],
    "http": ["host", ":7703", 0, True, "http://h:1"],
    "http_password_file": ["", 5],
    "zone": ["a b", "-", -5],
    "weight": [0, -1, "0", "-1", "", "x", 1.5, "1.5", True, False, [1], 1_001, "9" * 30, "9" * 5_000],
    "partitions": [0, 3, 1_000, "1000", 2**15, True, "", "x", 16.0],
    "replicas": [0, 6, "6", True, "", "x", 3.0],
    "on_total_loss": ["", "panic", True, ["empty"]],
    "max_entries": [0, -5, "", "x", "1k", 1.0, True],
    "max_memory": [0, -1, "", "0", "0mb", "-1", "1pb", "mb", "one", True, 1.5, "1 2"],
    "subscriber_backlog": [0, "", "many", True],
    "copy_rate": [0, "", "fast", True],
    "connections_max": [0, "", "many", True],
    "connections_per_address": [0, -1, "1k"],
    "policy": ["", "evict", 1, None.__class__, ["lru"]],
    "tolerated_latency_s": [-1, "", "far", True, 3_601],
    "lost_after_s": [-1, "", "soon", True, "2h", 3_601, "nan"],
    "log_level": ["", "loud", "trace", 10],
    "advertise_client": ["", "h", 5],
    "advertise_peer": ["", "h:0", "h:1,h:2"],
    "advertise_pubsub": ["", "h:1/h:2", None.__class__],
    "networks": [
        *("", 5, True, "lan", "lan=", "lan=h:1", "lan=h:1/", "lan=h:1/h:x", "=h:1/h:2", "a b=h:1/h:2"),
        *("default=h:1/h:2", "lan=h:1/h:2,lan=h:3/h:4"),
        ",".join(f"n{number}=h:1/h:2" for number in range(16)),
        *({"lan": "h:1"}, {"lan": {"client": "h:1"}}, {"lan": {"client": "h:1", "pubsub": "h:2", "peer": "h:3"}}),
        *({"lan": {"client": "h:1", "pubsub": 5}}, {"default": {"client": "h:1", "pubsub": "h:2"}}),
    ],
    "bootstrap": ["", "maybe", 2, 1.0, [True], None.__class__],
    "expect": [0, -1, "", "x", True, 2.0],
    "join": ["", " ", ",", "7701", "::1", [], ["h:1", ""], [5], 5, True, {"h:1": 1}],
    "cluster_key_file": ["", 5, ["cluster.key"]],
    "access_file": ["", 5, ["access.toml"]],
    "insecure": ["", 5, "maybe"],
    "data_dir": ["", 5, True, "a\0b", ["data"]],
    "storage": ["", "file", 5, True],
    "fsync": ["", "never", 1, True],
}  # fmt: skip


@pytest.mark.parametrize("name", BAD)
def test_an_invalid_value_is_reported_with_its_source(name: str) -> None:
    assert set(BAD) == set(SETTINGS)
    for value in BAD[name]:
        said = complaint({name: value})
        assert f"setting {name!r} as --{name.replace('_', '-')} cannot be {value!r}: " in said
        assert not said.endswith(": ")
        if isinstance(value, str):
            variable = f"GIMMAL_{name.upper()}"
            if name != "zone" or value:
                assert f"in the environment as {variable} cannot be" in complaint(env={variable: value})


def test_an_invalid_value_in_a_file_is_reported_with_the_path(tmp_path: Path) -> None:
    said = complaint(file=toml(tmp_path, "weight = 0\n"))
    assert "setting 'weight' in " in said
    assert "gimmal.toml cannot be 0: expected a whole number above 0" in said


def test_overridden_values_are_not_checked(tmp_path: Path) -> None:
    file = toml(tmp_path, "weight = 0\n")
    assert load_config({"weight": 2}, {"GIMMAL_WEIGHT": "x"}, file).weight == 2


def test_an_empty_zone_overrides_the_environment() -> None:
    assert load_config({"zone": ""}, {"GIMMAL_ZONE": "a"}).zone == ""


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        *(("1", 1), (1_024, 1_024), ("1b", 1), ("512mb", 512 * 1024**2), ("512MB", 512 * 1024**2)),
        *(("2g", 2 * 1024**3), ("1 KiB", 1_024), (" 10k ", 10_240), ("3MiB", 3 * 1024**2)),
    ],
)
def test_sizes(text: Any, size_bytes: int) -> None:
    assert load_config({"max_memory": text}, {}).max_memory == size_bytes


def test_memory_limits_and_policy_are_passed_on() -> None:
    config = load_config({"max_entries": 5, "policy": "lru"}, {})
    core = NodeCore(config, b"", Random(1), read_clocks(), uuid=UUID)
    assert core.data._memory_limits == MemoryLimits(5, None, "lru")


def test_an_unreadable_or_malformed_file_is_an_error(tmp_path: Path) -> None:
    assert "cannot read the configuration file" in complaint(file=tmp_path / "missing.toml")
    assert "missing.toml" in complaint(env={"GIMMAL_CONFIG": str(tmp_path / "missing.toml")})
    assert "cannot read" in complaint(file=tmp_path)
    assert "is not TOML" in complaint(file=toml(tmp_path, "name = \n"))
    (tmp_path / "binary.toml").write_bytes(b"\xff\xff")
    assert "is neither UTF-8 nor UTF-16" in complaint(file=tmp_path / "binary.toml")


# --- what settings mean together


def test_a_node_without_seeds_bootstraps_its_own_cluster() -> None:
    config = load_config({}, {})
    assert (config.join, config.bootstrap_expect) == ((), 1)
    networks = (("default", Addresses("127.0.0.1:7700", "127.0.0.1:7702")),)
    expected = "node1", UUID, "voter", "", 1, "127.0.0.1:7701", networks, False, FEATURE_LEVEL
    assert registration_of(config, UUID, "voter") == expected


def test_the_settings_agree_with_the_layers_that_they_cannot_import() -> None:
    assert (NodeConfig().lost_after_s, NodeConfig().copy_rate) == (LOST_AFTER_S, COPY_RATE)
    assert SETTINGS["on_total_loss"].parser.metavar == f"{REFUSE}|{START_EMPTY}"


@pytest.mark.parametrize(
    ("flags", "expect"),
    [
        ({"join": "h:1"}, 0),
        ({"join": "h:1", "bootstrap": False}, 0),
        ({"join": "h:1", "bootstrap": True}, 1),
        ({"join": "h:1", "bootstrap": True, "expect": 3}, 3),
        ({"join": "h:1", "expect": 3}, 3),
        ({"expect": 3}, 3),
        ({"bootstrap": True}, 1),
        ({"bootstrap": True, "expect": 3}, 3),
    ],
)
def test_only_a_bootstrapping_node_expects_others(flags: dict[str, Any], expect: int) -> None:
    assert load_config(flags, {}).bootstrap_expect == expect


def test_a_node_must_bootstrap_or_join() -> None:
    assert "'bootstrap' is false and 'join' is empty" in complaint({"bootstrap": False})


def test_a_node_that_stores_its_replicas_has_a_data_directory() -> None:
    assert "needs a data directory" in complaint({"storage": "disk"})
    assert load_config({"storage": "disk", "data_dir": "data"}, {}).storage == "disk"


def test_a_node_that_stores_no_replicas_has_nothing_to_sync() -> None:
    assert "the node does not store its replicas: set 'storage' to 'disk'" in complaint({"fsync": "interval"})
    assert load_config({"fsync": "interval", "storage": "disk", "data_dir": "data"}, {}).fsync == "interval"


def test_expect_contradicts_a_node_that_must_not_bootstrap() -> None:
    assert "but 'bootstrap' is false" in complaint({"join": "h:1", "bootstrap": False, "expect": 3})


def test_a_host_to_join_has_the_default_peer_port() -> None:
    assert load_config({"join": "a, b:7711,[::1],a:7701"}, {}).join == ("a:7701", "b:7711", "[::1]:7701")


def addresses_of(config: NodeConfig) -> str:
    (_, (client, pubsub)), *_ = config.advertised_networks
    return f"{config.client} {config.peer} {config.pubsub} as {client} {config.advertised_peer} {pubsub}"


@pytest.mark.parametrize(
    ("flags", "addresses"),
    [
        ({"listen": "h"}, "h:7700 h:7701 h:7702 as h:7700 h:7701 h:7702"),
        ({"listen": "[::1]:10"}, "[::1]:10 [::1]:11 [::1]:12 as [::1]:10 [::1]:11 [::1]:12"),
        ({"listen": "[::]:1", "advertise": "fd::5"}, "[::]:1 [::]:2 [::]:3 as [fd::5]:1 [fd::5]:2 [fd::5]:3"),
        ({"listen": "*:10", "advertise": "a"}, "*:10 *:11 *:12 as a:10 a:11 a:12"),
        ({"listen": "*:10", "advertise": "a:20"}, "*:10 *:11 *:12 as a:20 a:21 a:22"),
        ({"listen": "*:10", "advertise": "a", "peer": "p:5"}, "*:10 p:5 *:12 as a:10 a:5 a:12"),
        ({"listen": "*:10", "advertise": "a", "advertise_peer": "p:5"}, "*:10 *:11 *:12 as a:10 p:5 a:12"),
        ({"advertise": "a"}, "127.0.0.1:7700 127.0.0.1:7701 127.0.0.1:7702 as a:7700 a:7701 a:7702"),
    ],
)
def test_the_short_forms_stand_for_six_addresses(flags: dict[str, Any], addresses: str) -> None:
    assert addresses_of(load_config(flags, {})) == addresses


def test_short_and_long_forms_have_the_precedence_of_their_sources(tmp_path: Path) -> None:
    file = toml(tmp_path, 'client = "file:1"\nadvertise_peer = "file:2"\n')
    config = load_config({"pubsub": "flag:3"}, {"GIMMAL_LISTEN": "env:10", "GIMMAL_ADVERTISE": "a"}, file)
    assert addresses_of(config) == "env:10 env:11 flag:3 as a:10 a:11 a:3"


@pytest.mark.parametrize(
    ("flags", "name"),
    [
        ({"listen": "127.0.0.2:7710"}, "node1"),
        ({"listen": "0.0.0.0", "advertise": "localhost"}, "node1"),
        ({"listen": "10.0.0.5"}, "10.0.0.5"),
        ({"listen": "10.0.0.5:7710"}, "10.0.0.5-7710"),
        ({"listen": "[fd00::5]"}, "fd00-5"),
        ({"listen": "0.0.0.0", "advertise": "db1.example.org"}, "db1"),
        ({"listen": f"{'h' * 63}.example:7710"}, f"{'h' * 58}-7710"),
    ],
)
def test_a_node_on_a_network_is_named_after_its_host(flags: dict[str, Any], name: str) -> None:
    unnamed, named = load_config(flags, {}), load_config({**flags, "name": "n1"}, {})
    assert (unnamed.name, unnamed.has_default_name) == (name, True)
    assert (named.name, named.has_default_name) == ("n1", False)


def test_duplicate_seeds_are_removed() -> None:
    assert load_config({"join": "h:1,g:2,h:01"}, {}).join == ("h:1", "g:2")


@pytest.mark.parametrize("host", ["0.0.0.0", "*", "[::]"])
@pytest.mark.parametrize("setting", ["client", "peer", "pubsub"])
def test_a_wildcard_address_in_a_cluster_requires_an_advertised_address(setting: str, host: str) -> None:
    said = complaint({setting: f"{host}:7", "join": "other"})
    assert complaint({setting: f"{host}:7", "expect": 3}) == said
    assert f"{setting!r} is a wildcard address ({host}:7)" in said
    assert f"set 'advertise' or 'advertise_{setting}' to an address that other machines can reach" in said
    config = load_config({setting: f"{host}:7", f"advertise_{setting}": "n1.example:8"}, {})
    node = registration_of(config, UUID, "voter")
    (_, default), *_ = node.networks
    assert "n1.example:8" in (default.client, node.peer, default.pubsub)


def test_a_single_node_on_all_interfaces_guesses_the_addresses_that_it_lacks() -> None:
    config = load_config({"listen": "0.0.0.0:8000", "advertise_client": "db.example:9"}, {}, own_address=own_address)
    host, _, port = config.advertised_peer.rpartition(":")
    assert host != "0.0.0.0"
    assert (config.name, config.advertise_client, port) == ("node1", "db.example:9", "8001")
    for setting, value in (("join", "other"), ("expect", "3")):
        with pytest.raises(ConfigError, match="is a wildcard address"):
            load_config({"listen": "0.0.0.0", setting: value}, {}, own_address=own_address)


def test_each_socket_needs_its_own_address() -> None:
    assert "set a different address for each" in complaint({"client": "h:1", "peer": "h:1"})
    assert "set a different address for each" in complaint({"pubsub": "127.0.0.1:7701"})


def test_names_and_addresses_that_exceed_a_registration_are_refused() -> None:
    networks = tuple((str(number) * 250, Addresses("c" * 250, "p" * 250)) for number in range(3))
    config = NodeConfig(name="n" * 200, networks=networks)
    with pytest.raises(ConfigError, match=r"no cluster would register this node: .* at most 2048 bytes"):
        check_registration(config, UUID)


def test_networks_of_a_file_follow_the_default_network(tmp_path: Path) -> None:
    file = toml(tmp_path, '[networks.host]\nclient = "127.0.0.1:17700"\npubsub = "127.0.0.1:17702"\n')
    assert load_config({}, {}, file).advertised_networks == (
        ("default", Addresses("127.0.0.1:7700", "127.0.0.1:7702")),
        ("host", Addresses("127.0.0.1:17700", "127.0.0.1:17702")),
    )


def test_the_registration_contains_the_settings() -> None:
    node = registration_of(load_config({"name": "n1", "zone": "a", "weight": 2}, {}), UUID, "voter")
    assert (node.name, node.uuid, node.zone, node.weight) == ("n1", UUID, "a", 2)


def test_a_node_with_a_data_directory_stores_and_syncs_its_replicas(tmp_path: Path) -> None:
    config = load_config({"data_dir": tmp_path}, {})
    assert (config.stores_replicas, config.syncs_writes) == (True, True)


# --- anything at all


def check_usable(config: NodeConfig) -> None:
    for address in (config.client, config.peer, config.pubsub):
        assert parse_address(address) == address
    assert SETTINGS["name"].parser.parse(config.name)
    assert config.weight in range(1, 1_001)
    assert config.partitions in [1 << exponent for exponent in range(15)]
    assert config.policy in ("refuse", "lru")
    check_registration(config, UUID)
    advertised = [address for _, addresses in config.advertised_networks for address in addresses]
    for address in (*config.join, config.advertised_peer, *advertised):
        assert parse_address(address) == address
    assert config.bootstrap_expect or config.join


VALUES: st.SearchStrategy[Any] = st.one_of(
    *(st.booleans(), st.integers(), st.floats(), st.text(max_size=12), st.lists(st.integers(), max_size=2)),
    st.from_regex(r"[a-z\[\]:]{0,6}:[0-9]{1,6}", fullmatch=True),
)


@pytest.mark.slow
@given(st.sampled_from(list(SETTINGS)), VALUES)
def test_any_value_is_accepted_or_refused_with_an_error(name: str, value: Any) -> None:
    try:
        config = load_config({name: value}, {})
    except ConfigError as error:
        said = str(error)
    else:
        said = repr(name)
        check_usable(config)
    assert repr(name) in said


def test_the_variables_of_clients_and_secrets_are_no_settings() -> None:
    environment = {"GIMMAL_KEY_FILE": "web.key", "GIMMAL_KEY": "secret", "GIMMAL_CLUSTER_KEY": "secret"}
    assert load_config({}, environment) == NodeConfig()
