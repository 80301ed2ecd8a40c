"""`gimmal init` with real processes: nodes with empty data directories serve nobody until a person asks for it."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

import gimmal
from gimmal.client.local.directory import StoreDirectory
from gimmal.system.ports import free_places
from gimmal.testing import LocalCluster
from tests.integration.node.test_node_process import node
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


def wait_for_empty_directory(seeds, **options):
    """Wait until a new client is told that the nodes, which have found each other, wait for `gimmal init`."""

    def is_told():
        with pytest.raises(gimmal.NoRoute) as refusal:
            gimmal.connect(seeds, timeout=1, **options).close()
        return "no cluster yet: its data directory is empty" in str(refusal.value)

    wait_until(is_told, "the nodes wait for gimmal init")


@contextmanager
def running(places, directory, *flags, expect=None):
    """Run a node at each place, with the commands of the guides."""
    directory.mkdir(exist_ok=True)
    if len(places) > 1:
        flags = f"--expect={expect or len(places)}", f"--join={','.join(place.peer for place in places)}", *flags
    with ExitStack() as stack:
        for number, place in enumerate(places, 1):
            addresses = [f"--{name}={address}" for name, address in place.by_setting().items()]
            own = f"--name=n{number}", f"--data-dir={directory / str(number)}", "--partitions=8"
            stack.enter_context(node(directory, *addresses, *own, *flags))
        yield


def seeds_of(places):
    return ",".join(place.client for place in places)


@pytest.mark.parametrize("count", [1, 3])
def test_empty_directories_answer_no_call_until_the_data_returns_or_a_person_asks(count, tmp_path, capsys):
    places = free_places(count)
    seeds = seeds_of(places)
    init = "init", "--seeds", seeds, f"--timeout={PATIENCE_S}"
    with ExitStack() as stack:
        with running(places, tmp_path / "right"):
            assert Shell(capsys)(*init)[0] == 0
            db = stack.enter_context(gimmal.connect(seeds, timeout=PATIENCE_S))
            db.incr("invoice", 1_000)
        with running(places, tmp_path / "elsewhere"):
            wait_for_empty_directory(seeds)
            for call in (db.get, db.incr):
                with pytest.raises(gimmal.NoRoute, match="run gimmal init"):
                    call("invoice", timeout=3)
        with running(places, tmp_path / "right"):
            status, _, error = Shell(capsys)(*init)
            assert (status, error.startswith("nothing was changed")) == (3, True)
            assert db.incr("invoice") == 1_001
        with running(places, tmp_path / "elsewhere"):
            assert Shell(capsys)(*init)[0] == 0
            assert (db.get("invoice"), db.incr("invoice")) == (None, 1)


def test_two_commands_at_once_create_one_cluster(tmp_path):
    places = free_places(3)
    command = sys.executable, "-m", "gimmal", "init", "--json", f"--timeout={PATIENCE_S}", "--seeds"
    with running(places, tmp_path):
        both = [subprocess.Popen([*command, place.client], stdout=subprocess.PIPE) for place in places[1:]]
        results = [json.loads(one.communicate()[0]) for one in both]
    assert len({result["cluster"] for result in results}) == 1
    assert any(result["created"] for result in results)


def test_a_silent_seed_or_a_missing_node_prevents_the_cluster(tmp_path, capsys):
    *places, silent = free_places(3)
    with running(places, tmp_path / "two"):
        wait_for_empty_directory(seeds_of(places))
        status, _, error = Shell(capsys)("init", "--seeds", seeds_of([*places, silent]), "--timeout=2")
        assert (status, f"no reply from {silent.client}" in error) == (1, True), error
        wait_for_empty_directory(seeds_of(places))
    with running(places, tmp_path / "three", expect=3):
        init = "init", "--seeds", seeds_of(places), "--timeout=1"
        wait_until(lambda: "waiting for 1 more node (--expect 3)" in Shell(capsys)(*init)[2], "init gives the reason")


def test_init_needs_the_permission_admin(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shell, places = Shell(capsys), free_places(1)
    for words in (["cluster"], ["ops", "--admin"], ["web", "--read=*", "--write=*"]):
        assert shell("auth", "new", *words)[0] == 0
    init = "init", "--seeds", seeds_of(places), f"--timeout={PATIENCE_S}"
    with running(places, tmp_path, "--cluster-key-file=cluster.key", "--access-file=access.toml"):
        monkeypatch.setenv("GIMMAL_KEY_FILE", "web.key")
        status, _, error = shell(*init)
        assert (status, error.startswith("PermissionDenied"), "admin" in error) == (1, True, True), error
        wait_for_empty_directory(seeds_of(places))
        monkeypatch.setenv("GIMMAL_KEY_FILE", "ops.key")
        assert shell(*init)[0] == 0


def test_a_node_of_a_local_cluster_that_has_lost_its_directory_waits(tmp_path):
    with LocalCluster(1, data_dir=tmp_path, partitions=8) as cluster:
        cluster.kill("n1")
        shutil.rmtree(tmp_path / "n1")
        cluster.start("n1")
        wait_for_empty_directory(cluster.seeds)


def test_a_local_store_without_its_data_waits(tmp_path, capsys):
    with gimmal.open(tmp_path, timeout=PATIENCE_S) as db:
        db.incr("invoice", 1_000)
    wait_until(lambda: StoreDirectory(tmp_path).find_node() is None, "the node has ended")
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(gimmal.NoRoute, match="its data directory is empty") as refusal:
        gimmal.open(tmp_path, timeout=15)
    assert f"gimmal init --seeds gimmal://{tmp_path}" in str(refusal.value)
    assert "network" not in str(refusal.value)
    assert Shell(capsys)("init", "--seeds", f"gimmal://{tmp_path}")[0] == 0
    with gimmal.open(tmp_path, timeout=PATIENCE_S) as db:
        assert db.incr("invoice") == 1
