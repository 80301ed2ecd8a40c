"""The `gimmal` command against real nodes. Most commands run in this process: only the printing differs."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gimmal.admin.requests import ask_status
from gimmal.cli import app, main
from gimmal.errors import NoRoute
from gimmal.testing import LocalCluster
from tests.integration.node.test_node_process import free_addresses
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until

NO_NODE = "127.0.0.1:1"
"""An address without a node."""

INTERRUPTIBLE = """
import signal, sys
from gimmal.cli import main
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.exit(main())
"""
"""The command as a terminal runs it. Processes that a shell starts in the background ignore Ctrl-C."""


# --- keys


def test_set_and_get(gimmal: Shell, key: str) -> None:
    assert gimmal("get", key) == (1, "", f"key {key!r} does not exist\n")
    assert gimmal("set", key, "hello") == (0, "OK\n", "")
    assert gimmal("get", key) == (0, "hello\n", "")


def test_set_and_get_as_json(gimmal: Shell, key: str) -> None:
    assert gimmal.json("get", key) == (1, {"key": key, "found": False})
    assert gimmal.json("set", key, "hello") == (0, {"key": key, "set": True})
    status, found = gimmal.json("get", key)
    version = found.pop("version")
    assert (status, found) == (0, {"key": key, "found": True, "value": "hello"})
    assert gimmal.json("set", key, "again", "--if-version", str(version)) == (0, {"key": key, "set": True})
    assert gimmal.json("set", key, "again", "--if-version", str(version)) == (1, {"key": key, "set": False})


@pytest.mark.parametrize(
    ("word", "value"), [("42", 42), ("-7", -7), ("0", 0), ("007", "007"), ("1.5", "1.5"), ("-1.5", "-1.5"), ("", "")]
)
def test_a_decimal_value_is_stored_as_an_integer(
    gimmal: Shell, gimmal_cluster: LocalCluster, key: str, word: str, value: object
) -> None:
    assert gimmal("set", key, word)[0] == 0
    with gimmal_cluster.connect() as db:
        assert db.get(key) == value
    assert gimmal("get", key) == (0, f"{word}\n", "")


@pytest.mark.parametrize(
    ("value", "printed", "as_json"),
    [
        (None, "null\n", None),
        (True, "true\n", True),
        (1.5, "1.5\n", 1.5),
        (["a", {"b": 2}], '["a", {"b": 2}]\n', ["a", {"b": 2}]),
        ([b"\xff"], '[{"base64": "/w=="}]\n', [{"base64": "/w=="}]),
    ],
)
def test_other_values_are_printed_as_json(
    gimmal: Shell, gimmal_cluster: LocalCluster, key: str, value: object, printed: str, as_json: object
) -> None:
    with gimmal_cluster.connect() as db:
        db.set(key, value)
    assert gimmal("get", key) == (0, printed, "")
    assert gimmal.json("get", key)[1]["value"] == as_json


def test_conditions(gimmal: Shell, key: str) -> None:
    not_met = (1, "", f"key {key!r} was not set: the condition was not met\n")
    assert gimmal("set", key, "1", "--xx") == not_met
    assert gimmal("set", key, "1", "--nx") == (0, "OK\n", "")
    assert gimmal("set", key, "2", "--nx") == not_met
    assert gimmal("set", key, "2", "--xx") == (0, "OK\n", "")
    assert gimmal("get", key) == (0, "2\n", "")


def test_time_to_live(gimmal: Shell, key: str) -> None:
    assert gimmal("ttl", key) == (0, "-2\n", "")
    assert gimmal("set", key, "1", "--ttl", "100") == (0, "OK\n", "")
    assert gimmal("set", key, "2", "--keep-ttl") == (0, "OK\n", "")
    status, left, _ = gimmal("ttl", key)
    assert status == 0
    assert 0 < float(left) <= 100
    assert 0 < gimmal.json("ttl", key)[1]["ttl"] <= 100
    assert gimmal("set", key, "3") == (0, "OK\n", "")
    assert gimmal("ttl", key) == (0, "-1\n", "")


def test_counters(gimmal: Shell, key: str) -> None:
    assert gimmal("incr", key) == (0, "1\n", "")
    assert gimmal("incr", key, "41") == (0, "42\n", "")
    assert gimmal("incr", key, "-50") == (0, "-8\n", "")
    assert gimmal.json("incr", key) == (0, {"key": key, "value": -7})
    assert gimmal("set", key, "text")[0] == 0
    status, output, error = gimmal("incr", key)
    assert (status, output) == (1, "")
    assert error.startswith(f"NotAnInteger: incr {key!r}")
    assert gimmal.json("incr", key)[1]["error"] == "NotAnInteger"


def test_delete(gimmal: Shell, gimmal_prefix: str) -> None:
    keys = [f"{gimmal_prefix}{number}" for number in range(3)]
    for key in keys[:2]:
        assert gimmal("set", key, "1")[0] == 0
    assert gimmal("del", *keys) == (0, "2\n", "")
    assert gimmal.json("del", *keys) == (0, {"deleted": 0})


def test_words_after_two_dashes_are_no_options(gimmal: Shell, key: str) -> None:
    assert gimmal("set", "--", key, "--json") == (0, "OK\n", "")
    assert gimmal("get", key) == (0, "--json\n", "")


@pytest.mark.slow
def test_negative_numbers_are_arguments_among_options(gimmal: Shell, gimmal_cluster: LocalCluster) -> None:
    seeds = gimmal_cluster.seeds
    for words in (["-5", "-6"], ["--ttl", "60", "-5", "-6"], ["-5", f"--seeds={seeds}", "--", "-6"]):
        assert gimmal("set", *words) == (0, "OK\n", "")
        assert gimmal("get", "--", "-5") == (0, "-6\n", "")
        assert gimmal("incr", "-5", "--seeds", seeds, "-1") == (0, "-7\n", "")
        assert gimmal("del", "--", "-5") == (0, "1\n", "")


@pytest.mark.slow
def test_arguments_that_are_no_text_are_bytes(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    """Only a process of its own gets its arguments and gives its output as bytes."""
    command = [sys.executable, "-m", "gimmal"]
    seeds = ["--seeds", gimmal_cluster.seeds]
    key = gimmal_prefix.encode() + b"\xff"
    subprocess.run([*command, "set", key, b"\xfe", *seeds], check=True, timeout=60)
    with gimmal_cluster.connect() as db:
        assert db.get(key) == b"\xfe"
    done = subprocess.run([*command, "get", key, *seeds], check=True, timeout=60, capture_output=True)
    assert done.stdout == b"\xfe\n"


# --- channels


@pytest.fixture
def published(gimmal_cluster: LocalCluster, key: str) -> Iterator[None]:
    """Publish 42 and "over" together every 20 ms, because a subscription receives later messages only."""
    is_over = threading.Event()

    def publish() -> None:
        with gimmal_cluster.connect() as db:
            while not is_over.wait(0.02):
                db.publish_many(key, [42, "over"])

    with ThreadPoolExecutor(1) as thread:
        publishing = thread.submit(publish)
        yield
        is_over.set()
        publishing.result()


@pytest.mark.usefixtures("published")
def test_a_channel_is_printed(gimmal: Shell, key: str) -> None:
    status, output, errors = gimmal("subscribe", key, "-n", "2")
    assert (status, output) == (0, "42\nover\n")
    assert errors.startswith(f"subscribed to {key!r}; press Ctrl-C to exit\n")


@pytest.mark.usefixtures("published")
def test_channels_of_a_pattern_as_json(gimmal: Shell, gimmal_prefix: str, key: str) -> None:
    status, output, _ = gimmal("subscribe", f"{gimmal_prefix}*", "--pattern", "--json", "--count", "2")
    events = [json.loads(line) for line in output.splitlines()]
    messages = [event for event in events if "payload" in event]  # the others are gaps, if a node was slow to answer
    assert (status, messages) == (0, [{"channel": key, "payload": 42}, {"channel": key, "payload": "over"}])


def test_publish_without_subscribers(gimmal: Shell, key: str) -> None:
    assert gimmal("publish", key, "hello", "-7") == (0, "0\n", "")
    assert gimmal.json("publish", key, "hello") == (0, {"channel": key, "receivers": 0})
    assert gimmal("subscribe", key, "--wait", "0", "--count", "1")[:2] == (1, "")


def test_each_message_is_printed_at_once_until_ctrl_c(gimmal: Shell, gimmal_cluster: LocalCluster, key: str) -> None:
    command = [sys.executable, "-c", INTERRUPTIBLE, "subscribe", key, "--seeds", gimmal_cluster.seeds]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as subscriber:
        assert subscriber.stdout is not None
        assert subscriber.stderr is not None
        assert subscriber.stderr.readline().startswith("subscribed to ")
        for word in ("hello", "-7"):
            assert gimmal("publish", key, word) == (0, "1\n", "")
            assert subscriber.stdout.readline() == f"{word}\n"
        subscriber.send_signal(signal.SIGINT)
        output, errors = subscriber.communicate(timeout=30)
        assert (output, "Traceback" in errors) == ("", False)
    assert subscriber.returncode == 0


# --- wrong arguments, and clusters that are not there


@pytest.mark.parametrize(
    "words", [["get", "k"], ["set", "k", "1"], ["del", "k"], ["incr", "k"], ["ttl", "k"], ["status"]]
)
def test_a_cluster_that_is_not_there_is_one_line_and_status_1(gimmal: Shell, words: list[str]) -> None:
    words += ["--seeds", NO_NODE, "--timeout", "0.1"]
    status, output, error = gimmal(*words)
    assert (status, output, error.count("\n")) == (1, "", 1)
    assert error.startswith(f"NoRoute: no cluster table from {NO_NODE} within 0.1 s")
    status, problem = gimmal.json(*words)
    assert (status, problem["error"]) == (1, "NoRoute")
    assert NO_NODE in problem["message"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["set", "k", "1", "--ttl", "-5"], "InvalidArgument: ttl must be a number of seconds above 0"),
        (["set", "k", "1", "--nx", "--xx"], "InvalidArgument: nx"),
        (["set", "k", "1", "--keep-ttl", "--ttl", "1"], "InvalidArgument: keep_ttl"),
        (["get", ""], "InvalidArgument: a key must have 1 to 1024 bytes"),
        (["publish", "", "hello"], "InvalidArgument: a channel name"),
        (["subscribe", "k" * 257], "InvalidArgument: a channel name"),
        (["get", "k", "--timeout", "100"], "InvalidArgument: timeout"),
        (["get", "k", "--seeds", "7700"], "InvalidArgument: a seed must be host:port"),
        (["health", "--node", "7700"], "InvalidArgument: a seed must be host:port"),
        (["health", "--timeout", "-1"], "InvalidArgument: timeout"),
        (["incr", "k", "much"], "UsageError: Invalid value for 'AMOUNT'"),
        (["set", "k", "-x"], "UsageError: No such option: -x"),
        (["set", "--tll", "-5"], "UsageError: No such option: --tll"),
        (["set", "k", "-5", "--tll", "5"], "UsageError: No such option: --tll"),
        (["set", "k", "-5", "-x"], "UsageError: No such option: -x"),
        (["set", "k", "-5x"], "UsageError: No such option: -5"),
        (["set", "k", "-5", "--ttl"], "UsageError: Option '--ttl' requires an argument"),
        (["set", "k", "-5", "-7"], "UsageError: Got unexpected extra argument"),
        (["incr", "--xx", "-5"], "UsageError: No such option: --xx"),
        (["incr", "k", "-1.5"], "UsageError: Invalid value for 'AMOUNT'"),
    ],
)
def test_wrong_arguments_are_one_line_and_status_2(gimmal: Shell, words: list[str], message: str) -> None:
    status, output, error = gimmal(*words)
    assert (status, output, error.count("\n")) == (2, "", 1)
    assert error.startswith(message)
    status, problem = gimmal.json(*words)
    assert (status, problem["error"]) == (2, message.partition(":")[0])


# --- status and health


def test_status_shows_every_node(gimmal: Shell, gimmal_cluster: LocalCluster) -> None:
    status, output, _ = gimmal("status", "--wide")
    assert status == 0
    heading, *lines, last = output.splitlines()
    rows, memory = lines[:3], lines[3:]
    assert [" of cache, " in line for line in memory[:3]] == [True] * 3
    assert [": the process takes " in line for line in memory[3:]] == [True] * (3 if sys.platform == "linux" else 0)
    assert heading.split()[:4] == ["node", "client", "address", "state"]
    assert [row.split()[:3] + row.split()[4:5] for row in rows] == [
        [name, address, "serving", "64/64"] for name, address in gimmal_cluster.addresses.items()
    ]
    assert sorted(row.split()[-5] for row in rows) == ["leader", "voter", "voter"]
    assert re.fullmatch(r"cluster [0-9a-f]{32}, table version \d+, 3 nodes, 64 partitions", last)


def test_status_as_json_agrees_with_the_nodes(gimmal: Shell, gimmal_cluster: LocalCluster, key: str) -> None:
    gimmal("set", key, "1")
    status, shown = gimmal.json("status")
    assert status == 0
    assert (len(shown["cluster"]), shown["table_version"] > 0) == (32, True)
    assert sum(node["partitions_led"] for node in shown["nodes"]) == 64
    for node in shown["nodes"]:
        address = gimmal_cluster.addresses[node["name"]]
        assert node["addresses"]["default"]["client"] == address
        facts = ask_status(address, timeout=5.0)
        for name in ("state", "incarnation", "partitions_led", "partitions_held", "operations", "subscriptions"):
            assert node[name] == facts[name], name


@pytest.mark.slow
def test_a_node_that_does_not_answer_is_unreachable(capsys: pytest.CaptureFixture[str]) -> None:
    gimmal = Shell(capsys)
    with LocalCluster(nodes=2) as cluster:
        paused, node = cluster.addresses["n2"], ["--timeout", "0.5"]
        cluster.pause("n2")
        status, shown = gimmal.json("status", "--seeds", cluster.addresses["n1"], *node)
        states = {row["name"]: (row["state"], row["entries"]) for row in shown["nodes"]}
        assert (status, states) == (1, {"n1": ("serving", 0), "n2": ("unreachable", None)})
        cluster.resume("n2")  # after 2 s without heartbeats, its state is "down"
        cluster.wait_healthy()
        cluster.pause("n2")
        output = gimmal("status", "--seeds", cluster.addresses["n1"], *node)[1]
        assert f"n2    {paused}  unreachable" in output
        status, _, error = gimmal("health", "--node", paused, *node)
        assert (status, error.startswith(f"NoRoute: no reply from {paused} within")) == (1, True)


def test_health(gimmal: Shell, gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    address = gimmal_cluster.addresses["n2"]
    assert gimmal("health", "--node", address) == (0, f"node n2 at {address}: serving\n", "")
    status, shown = gimmal.json("health", "--node", address)
    assert (status, shown["healthy"], shown["name"]) == (0, True, "n2")
    for variable in ("GIMMAL_LISTEN", "GIMMAL_CLIENT"):
        monkeypatch.setenv("GIMMAL_LISTEN", NO_NODE)
        monkeypatch.setenv(variable, f"0.0.0.0:{address.rpartition(':')[2]}")
        assert gimmal("health") == (0, f"node n2 at {address}: serving\n", "")
    assert gimmal.json("health", "--node", NO_NODE, "--timeout", "0.1")[1]["error"] == "NoRoute"


def test_no_node_may_be_stopped_while_the_meta_group_has_no_majority(
    pair: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    gimmal = Shell(capsys)
    # A new cluster of two nodes has two voters, then only the leader. Both need the leader for a majority.
    (voter,) = (name for name, address in pair.addresses.items() if ask_status(address, 5.0)["meta_role"] == "leader")
    (other,) = {"n1", "n2"} - {voter}
    health = "health", "--in-sync", "--node", pair.addresses[other]
    assert gimmal(*health)[0] == 0
    pair.kill(voter)  # no table says so
    wait_until(lambda: gimmal(*health)[1].startswith("no majority"), "the lease has expired")
    assert gimmal(*health)[0] == 1


def test_without_seeds_the_first_local_node_may_have_failed(
    gimmal: Shell, gimmal_cluster: LocalCluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The default seeds are fixed ports, so the addresses of the test cluster take their place."""
    seeds = ",".join([NO_NODE, *list(gimmal_cluster.addresses.values())[1:]])
    monkeypatch.setattr(app, "DEFAULT_SEEDS", seeds)
    assert gimmal("set", key, "1", "--seeds", seeds) == (0, "OK\n", "")
    assert gimmal("status", "--seeds", seeds)[0] == 0
    assert gimmal("recover", "--seeds", seeds)[0] == 0


# --- node


@pytest.fixture
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("GIMMAL_")]:
        monkeypatch.delenv(name)


def node_command(client: str, peer: str, pubsub: str) -> list[str]:
    """Return a command that needs none of the default ports, because the cluster of `make up` may have them."""
    addresses = "--client", client, "--peer", peer, "--pubsub", pubsub
    return [sys.executable, "-m", "gimmal", "node", "--storage=memory", *addresses]


def is_serving(address: str) -> bool:
    try:
        return ask_status(address, timeout=0.2)["state"] == "serving"
    except NoRoute:
        return False


@pytest.mark.slow
@pytest.mark.usefixtures("clean_environment")
def test_a_node_takes_settings_from_flags_environment_and_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('name = "from-file"\npolicy = "refuse"\nmax_entries = 1\n', encoding="utf-8")
    port, peer, pubsub = free_addresses(3)
    command = [*node_command(port, peer, pubsub), "--json", "--config", str(file)]
    # Whom clients ask is none of a node's settings, and does not disturb it.
    environment = {**os.environ, "GIMMAL_POLICY": "lru", "GIMMAL_NAME": "no", "GIMMAL_URL": NO_NODE}
    with subprocess.Popen(
        [*command, "--name", "from-flag"], env=environment, stdout=subprocess.PIPE, text=True
    ) as node:
        try:
            wait_until(lambda: is_serving(port), "the node serves")
            assert ask_status(port, timeout=5.0)["name"] == "from-flag"
            for key in ("a", "b"):
                assert main(["set", key, "1", "--seeds", port]) == 0
            facts = ask_status(port, timeout=5.0)
            assert (facts["entries"], facts["evicted"]) == (1, 1)
        finally:
            node.send_signal(signal.SIGTERM)
        output, _ = node.communicate(timeout=30)
    assert (node.returncode, json.loads(output)) == (0, {"node": "from-flag", "stopped": True})


@pytest.mark.slow
@pytest.mark.usefixtures("clean_environment")
def test_a_port_in_use_is_one_line_and_status_2(gimmal_cluster: LocalCluster) -> None:
    address = gimmal_cluster.addresses["n1"]
    command = node_command(address, *free_addresses(2))
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert done.stderr.startswith(f"ConfigError: node node1 cannot listen on {address}: Address already in use")
    done = subprocess.run([*command, "--json"], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, json.loads(done.stdout)["error"]) == (2, "ConfigError")


@pytest.mark.usefixtures("clean_environment")
def test_a_file_with_an_unknown_setting_is_named_with_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "node.toml"
    file.write_text("colour = 1\n", encoding="utf-8")
    status, output, error = Shell(capsys)("node", "--config", str(file))
    assert (status, output, error.count("\n")) == (2, "", 1)
    assert error.startswith(f"ConfigError: unknown setting 'colour' in {file}; known settings: listen, advertise,")


# --- operators


def test_recover_and_unsafe_elect_reach_the_meta_group_by_way_of_any_node(
    gimmal: Shell, gimmal_cluster: LocalCluster
) -> None:
    assert gimmal("recover") == (0, "no partition is lost\n", "")
    nothing = {"without_leader": [], "started": 0, "divergence": "", "shut_out": "", "message": "no partition is lost"}
    assert gimmal.json("recover", "--accept-loss") == (0, nothing)
    with gimmal_cluster.connect() as db:
        leader = db.cluster().partitions[0].leader
    for address in gimmal_cluster.addresses.values():
        said = f"partition 0 is led by {leader}"
        assert gimmal("unsafe-elect", "0", str(leader), "--seeds", address) == (0, f"{said}\n", "")
        assert gimmal("unsafe-elect", "0", "nobody", "--seeds", address) == (1, "", f"{said}\n")
    assert gimmal("unsafe-elect", "0", "n1", "--seeds", NO_NODE, "--timeout", "0.2")[0] == 1
