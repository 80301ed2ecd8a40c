import asyncio
import itertools
import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.client.options import find_key
from gimmal.errors import InvalidArgument, NoRoute
from gimmal.security.key_files import cluster_key_text
from gimmal.security.key_pairs import ClusterKey, KeyPair
from gimmal.system.ports import NodeAddresses, free_places
from gimmal.testing import LocalCluster
from tests.integration.waiting import state_of, wait_until

# --- a cluster that is well


def test_it_has_started_when_the_constructor_returns(gimmal_cluster: LocalCluster) -> None:
    assert gimmal_cluster.names == ("n1", "n2", "n3")
    assert list(gimmal_cluster.pids) == ["n1", "n2", "n3"]
    assert all(state_of(pid) for pid in gimmal_cluster.pids.values())
    assert gimmal_cluster.seeds == ",".join(gimmal_cluster.addresses.values())
    for name, address in gimmal_cluster.addresses.items():
        assert ask_status(address, timeout=5.0)["name"] == name
        assert f"node {name} started: client {address}" in gimmal_cluster.logs(name)


def test_all_nodes_have_a_lease_when_the_constructor_returns(pair: LocalCluster) -> None:
    assert [ask_status(address, 5.0)["has_lease"] for address in pair.addresses.values()] == [1, 1]


def test_leader_of_is_the_node_that_leads_the_key(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    def operations() -> Counter[str]:
        addresses = gimmal_cluster.addresses.items()
        return Counter({name: int(ask_status(address, 5.0)["operations"]) for name, address in addresses})

    keys: list[str | bytes] = [f"{gimmal_prefix}{number}" for number in range(50)]
    keys += [f"{gimmal_prefix}{{tag}}{number}" for number in range(5)]
    keys.append(gimmal_prefix.encode() + b"\xff")
    with gimmal_cluster.connect() as db:
        before = operations()
        for key in keys:
            db.get(key)
        assert operations() - before == Counter(map(gimmal_cluster.leader_of, keys))


def test_options_of_connect_are_passed_on(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    async def get_it() -> object:
        async with gimmal_cluster.connect_async(timeout=40.0) as db:
            return await db.get(f"{gimmal_prefix}key")

    with gimmal_cluster.connect(timeout=30.0) as db:
        db.set(f"{gimmal_prefix}key", 1)
        assert asyncio.run(get_it()) == 1
    with pytest.raises(InvalidArgument, match="timeout"):
        gimmal_cluster.connect(timeout=0)


@pytest.mark.slow
def test_settings_reach_every_node_and_the_environment_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIMMAL_MAX_ENTRIES", "many")
    with LocalCluster(nodes=1, max_entries=2, policy="lru", partitions=4, log_level="warning") as cluster:
        with cluster.connect() as db:
            for key in "abc":
                db.set(key, key)
            assert set(db.scan()) == {"b", "c"}
            assert len(db.cluster().partitions) == 4
        assert cluster.logs("n1") == ""


def test_credentials_in_the_environment_apply_only_to_other_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIMMAL_KEY", cluster_key_text(ClusterKey((KeyPair.create(),))))
    with LocalCluster(nodes=1, partitions=4) as cluster:
        seeds = cluster.seeds
        with gimmal.connect(seeds) as db:
            db.set("key", 1)
        for command in (["status", "--seeds"], ["health", "--node"]):
            subprocess.run([sys.executable, "-m", "gimmal", *command, seeds], check=True)
        assert find_key(None, "127.0.0.1:1") is not None
        assert find_key(None, f"{seeds},127.0.0.1:1") is not None
    assert find_key(None, seeds) is not None


# --- faults


@pytest.mark.slow
def test_a_stopped_node_has_ended_by_itself(pair: LocalCluster) -> None:
    pid = pair.pids["n2"]
    pair.stop("n2")
    assert state_of(pid) == ""
    assert list(pair.pids) == ["n1"]
    assert "node n2 stopped" in pair.logs("n2")
    pair.wait_healthy()
    with pytest.raises(InvalidArgument, match="n2 is not running"):
        pair.stop("n2")


@pytest.mark.slow
def test_a_paused_node_does_not_answer_until_it_is_resumed(pair: LocalCluster) -> None:
    for _ in range(3):
        pair.pause("n1")
        assert state_of(pair.pids["n1"]) == "T"
        with pytest.raises(NoRoute):
            ask_status(pair.addresses["n1"], timeout=0.1)
        pair.resume("n1")
        pair.wait_healthy()


@pytest.mark.slow
def test_a_paused_node_can_be_stopped_and_killed(pair: LocalCluster) -> None:
    pids = pair.pids
    for name in pair.names:
        pair.pause(name)
    pair.stop("n1")
    assert pair.logs("n1").endswith("node n1 stopped\n")
    pair.kill("n2")
    assert [state_of(pid) for pid in pids.values()] == ["", ""]
    assert "node n1 stopped" in pair.logs("n1")


@pytest.mark.slow
def test_wait_healthy_shows_the_log_of_a_node_that_does_not_answer(pair: LocalCluster) -> None:
    pair.pause("n2")
    with pytest.raises(NoRoute, match=r"n2 did not reply within 0\.1 s(?s:.*)node n2 started: client"):
        pair.wait_healthy(timeout=0.1)


@pytest.mark.slow
def test_wait_healthy_shows_the_log_of_a_node_that_died(pair: LocalCluster) -> None:
    os.kill(pair.pids["n1"], signal.SIGKILL)
    wait_until(lambda: "n1" not in pair.pids, "it has died")
    with pytest.raises(NoRoute, match=r"n1 exited with status -9(?s:.*)node n1 started: client"):
        pair.wait_healthy()


@pytest.mark.slow
def test_a_node_that_does_not_exist_is_named_with_those_that_do(pair: LocalCluster) -> None:
    for call in (pair.start, pair.restart, pair.stop, pair.kill, pair.pause, pair.resume, pair.logs):
        with pytest.raises(InvalidArgument, match="unknown node 'n9': the nodes are n1, n2"):
            call("n9")


# --- nodes that come, and come back


def lives(cluster: LocalCluster) -> dict[str, tuple[str, int]]:
    """The state and incarnation of every node, by name, as a client sees them."""
    with cluster.connect() as db:
        return {node.name: (node.state, node.incarnation) for node in db.cluster().nodes}


@pytest.mark.slow
def test_a_node_that_was_killed_comes_back_as_another_life_of_the_same_node(pair: LocalCluster) -> None:
    before, pids = lives(pair), pair.pids
    pair.kill("n2")
    pair.wait_healthy()
    assert lives(pair) == {"n1": before["n1"], "n2": ("fenced", before["n2"][1])}
    pair.start("n2")
    pair.wait_healthy()
    after = lives(pair)
    assert after["n1"] == before["n1"]
    assert after["n2"][0] == "alive"
    assert after["n2"][1] > before["n2"][1]
    assert pair.pids["n1"] == pids["n1"]
    assert pair.pids["n2"] != pids["n2"]
    with pytest.raises(InvalidArgument, match="n2: it is running"):
        pair.start("n2")


def choose_badly_once(monkeypatch: pytest.MonkeyPatch, **taken: str) -> list[list[NodeAddresses]]:
    """Give the last node of the next attempt addresses that are taken. Return a list that gets all attempts."""
    attempts: list[list[NodeAddresses]] = []

    def choose(count: int, *, http: bool) -> list[NodeAddresses]:
        places = free_places(count, http=http)
        if not attempts:
            places[-1] = places[-1]._replace(**taken)
        attempts.append(places)
        return places

    monkeypatch.setattr("gimmal.testing.local_cluster.free_places", choose)
    return attempts


@pytest.mark.slow
def test_an_added_node_takes_other_ports_when_its_own_were_taken(
    pair: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        attempts = choose_badly_once(monkeypatch, peer=f"127.0.0.1:{server.getsockname()[1]}")
        name = pair.add_node()
        assert len(attempts) == 2
        assert "--peer" in pair.logs(name)
        assert "Address already in use" in pair.logs(name)


@pytest.mark.slow
def test_the_leader_of_a_key_is_asked_for_again_after_a_change(pair: LocalCluster) -> None:
    key = next(f"key{number}" for number in itertools.count() if pair.leader_of(f"key{number}") == "n2")
    pair.kill("n2")
    pair.wait_healthy()
    wait_until(lambda: pair.leader_of(key) == "n1", "the other copy leads")


# --- starts that fail


@pytest.mark.parametrize("arguments", [{"nodes": 0}, {"partitions": 1000}])
def test_arguments_that_make_no_cluster_start_nothing(arguments: dict[str, int], directories: Path) -> None:
    with pytest.raises(InvalidArgument):
        LocalCluster(**arguments)  # type: ignore[arg-type]
    assert list(directories.iterdir()) == []


@pytest.mark.slow
def test_a_failed_start_shows_the_log_and_leaves_nothing(directories: Path) -> None:
    with pytest.raises(NoRoute, match=r"n[12] exited with status 2; .*(?s:.*)ConfigError: setting 'max_memory'"):
        LocalCluster(nodes=2, max_memory="plenty")
    assert list(directories.iterdir()) == []


@pytest.mark.slow
def test_a_start_is_tried_again_when_a_port_was_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        attempts = choose_badly_once(monkeypatch, client=f"127.0.0.1:{server.getsockname()[1]}")
        with LocalCluster(nodes=2) as cluster:
            assert len(attempts) == 2
            assert cluster.addresses["n2"] == attempts[1][-1].client
            assert "Address already in use" in cluster.logs("n2")


@pytest.mark.slow
def test_a_node_of_another_cluster_is_not_taken_for_ours(
    gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other cluster's n1 answers where ours should, before ours has noticed that the port is taken."""
    attempts = choose_badly_once(monkeypatch, client=gimmal_cluster.addresses["n1"])
    with LocalCluster(nodes=1) as cluster:
        assert len(attempts) == 2
        with cluster.connect() as db:
            assert len(db.cluster().nodes) == 1


@pytest.mark.slow
def test_a_node_that_is_cut_off_is_not_asked_for_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.testing.cluster._LEADERS_LAST_S", 0.0)
    monkeypatch.setattr("gimmal.testing.node_checks._SURVEY_TIMEOUT_S", 30.0)  # any node can stall, but none is paused
    with LocalCluster(partitions=4) as cluster, cluster.connect(timeout=30.0) as db:
        former = cluster.leader_of("key")
        cluster.isolate(former)
        db.incr("key")
        assert former not in {cluster.leader_of("key") for _ in range(100)}  # a client chooses its node at random


@pytest.mark.slow
def test_the_leaders_are_asked_for_again_after_a_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.testing.cluster._LEADERS_LAST_S", 3600.0)
    with LocalCluster(nodes=4, partitions=4) as cluster:
        former = cluster.leader_of("key")
        cluster.drain(former)
        assert cluster.leader_of("key") != former


@pytest.mark.slow
def test_without_network_faults_nodes_serve_and_faults_are_refused() -> None:
    with LocalCluster(nodes=2, network_faults=False) as cluster, cluster.connect() as db:
        assert db.set("key", "value")
        for pid in cluster.pids.values():
            assert b"--testing-faults" not in Path(f"/proc/{pid}/cmdline").read_bytes()
        faults: list[Callable[[], None]] = [
            lambda: cluster.isolate("n1"),
            lambda: cluster.partition(["n1"], ["n2"]),
            lambda: cluster.slow("n1", "n2", 0.1),
            cluster.heal,
        ]
        for fault in faults:
            with pytest.raises(InvalidArgument, match="use network_faults=True"):
                fault()


def test_its_nodes_import_neither_the_command_line_nor_pydantic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules.update(typer=None, rich=None, pydantic=None)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with LocalCluster(1, partitions=16) as cluster, cluster.connect(timeout=60) as db:
        assert db.incr("count") == 1


def test_invalid_faults_are_refused_and_not_written(gimmal_cluster: LocalCluster) -> None:
    before = gimmal_cluster._faults.file.read_bytes()
    with pytest.raises(InvalidArgument, match="node n1 is in both groups"):
        gimmal_cluster.partition(("n1", "n2"), ("n3", "n1"))
    for groups in (((), ("n1",)), (("n1",), ())):
        with pytest.raises(InvalidArgument, match="a group is empty"):
            gimmal_cluster.partition(*groups, one_way=True)
    with pytest.raises(InvalidArgument, match="from node n1 to itself"):
        gimmal_cluster.slow("n1", "n1", 1.0)
    for delay in (-0.1, 60.1, float("nan"), float("inf")):
        with pytest.raises(InvalidArgument, match="from 0 and at most 60"):
            gimmal_cluster.slow("n1", "n2", delay)
    assert gimmal_cluster._faults.file.read_bytes() == before


def test_the_only_node_can_be_neither_drained_nor_forgotten() -> None:
    with LocalCluster(1) as cluster:
        with pytest.raises(InvalidArgument, match="no other node is running"):
            cluster.drain("n1")
        cluster.kill("n1")
        with pytest.raises(InvalidArgument, match="no other node is running"):
            cluster.forget("n1")
