"""Clients whose seeds lead to another cluster: they follow the seeds, unless they have a `cluster_id`."""

import asyncio
import io
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
import typer

import gimmal
from gimmal import cli
from gimmal.admin.init import init_cluster
from gimmal.errors import GimmalError, NoRoute
from gimmal.testing import LocalCluster
from tests.integration.node.test_node_process import free_addresses, node
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

WRONG_ID = "00000000"


def _succeeds(call: Callable[[], object]) -> bool:
    with suppress(GimmalError):
        call()
        return True
    return False


def check_clients_of_replaced_node(seed: str, replace_node: Callable[[], None]) -> None:
    """Check running clients while a single node is replaced by an empty one, which has the same seed address."""
    handled, heard, heard_by_named = SimpleQueue[str](), SimpleQueue[str](), SimpleQueue[str]()
    with ExitStack() as stack:
        db, worker, listener = (stack.enter_context(gimmal.connect(seed, timeout=PATIENCE_S)) for _ in range(3))
        previous_id = db.cluster().id
        named = stack.enter_context(gimmal.connect(f"gimmal://{seed}/?cluster_id={previous_id[:8]}"))
        worker.queue("jobs").start_consumer(handled.put)
        listener.subscribe("news", heard.put)
        named.subscribe("news", heard_by_named.put)
        named.set("key", "before")
        for _ in range(200):  # so that its reads are direct
            assert named.get("key") == "before"

        def publish_is_heard() -> bool:
            db.publish("news", "item")
            return not heard.empty()

        replace_node()

        wait_until(lambda: _succeeds(lambda: db.get("key")), "the client continues")
        assert db.get("key") is None
        db.queue("jobs").produce("job")
        assert handled.get(timeout=PATIENCE_S) == "job"
        wait_until(publish_is_heard, "the subscription continues")

        def names_both_ids(call: Callable[[], object]) -> bool:
            with pytest.raises(GimmalError) as raised:
                call()
            return previous_id[:8] in str(raised.value) and db.cluster().id in str(raised.value)

        wait_until(lambda: names_both_ids(lambda: named.get("key", timeout=1)), "the error names both ids")
        assert names_both_ids(lambda: named.set("key", "after", timeout=1))
        assert names_both_ids(lambda: named.subscribe("other news", timeout=1))
        assert db.get("key") is None
        assert heard_by_named.empty()


def test_only_clients_without_a_cluster_id_follow_a_node_that_has_lost_its_directory(tmp_path: Path) -> None:
    (seed,) = free_addresses(1)
    with ExitStack() as stack:

        def start(name: str) -> None:
            stack.close()
            stack.enter_context(node(tmp_path, f"--client={seed}", f"--data-dir={tmp_path / name}"))
            assert init_cluster(lambda: [seed], PATIENCE_S).is_new

        start("first")
        check_clients_of_replaced_node(seed, lambda: start("second"))


def test_connect_takes_only_the_named_cluster(gimmal_cluster: LocalCluster) -> None:
    with gimmal_cluster.connect() as db:
        cluster_id = db.cluster().id

    async def connect_async(named: str, timeout: float) -> None:
        await (await gimmal_cluster.connect_async(cluster_id=named, timeout=timeout)).close()

    for connect in (
        lambda named, timeout: gimmal_cluster.connect(cluster_id=named, timeout=timeout).close(),
        lambda named, timeout: asyncio.run(connect_async(named, timeout)),
    ):
        connect(cluster_id[:8].upper(), PATIENCE_S)
        with pytest.raises(NoRoute, match=f"only cluster {WRONG_ID}, .* {cluster_id}.* update cluster_id"):
            connect(WRONG_ID, 2.0)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_keeps_the_cluster_id(tmp_path: Path) -> None:
    (seed,) = free_addresses(1)
    with node(tmp_path, f"--client={seed}"), gimmal.connect(seed, timeout=PATIENCE_S) as db:
        named = gimmal.connect(seed, cluster_id=db.cluster().id)
    with named, node(tmp_path, f"--client={seed}"), gimmal.connect(seed, timeout=PATIENCE_S) as db:
        if not (child := os.fork()):
            try:
                named.set("key", 1, timeout=1)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert db.get("key") is None


def _commands(group: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the words and the definition of each command that contacts a node."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from _commands(command, (*words, name))
        elif any(
            parameter.callback is not None and parameter.name in ("seeds", "node") for parameter in command.params
        ):
            yield (*words, name), command


_ARGUMENTS: dict[tuple[str, ...], tuple[str, ...]] = {
    ("backup",): ("new.gimmal",),
    ("bench",): ("keys",),
    ("restore",): ("saved.gimmal",),
    ("rebalance",): ("--pause",),
}
"""The arguments of the commands for which a 1 in the place of each is not enough."""


def test_each_command_refuses_another_cluster_than_its_url_names(
    gimmal_cluster: LocalCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    shell = Shell(capsys)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    with gimmal_cluster.connect() as db:
        cluster_id = db.cluster().id
    right_url, wrong_url = (f"gimmal://{gimmal_cluster.seeds}/?cluster_id={one}" for one in (cluster_id, WRONG_ID))
    assert shell("backup", "saved.gimmal", "--seeds", right_url)[0] == 0
    assert shell("status", "--seeds", right_url)[0] == 0
    assert shell("rebalance", "--resume", "--seeds", right_url)[0] == 0
    commands = dict(_commands(typer.main.get_command(cli.application())))
    assert {("set",), ("health",), ("drain",)} <= commands.keys()
    del commands["redis",]  # it waits for its cluster, as the next test shows
    del commands["init",]
    assert "Omit cluster_id" in shell("init", "--seeds", right_url)[2]

    def refuses(words: tuple[str, ...], timeout: str) -> str:
        parameters = commands[words].params
        arguments = _ARGUMENTS.get(words) or ["1" for one in parameters if one.param_type_name == "argument"]
        url_option = "--node" if words == ("health",) else "--seeds"
        status, output, errors = shell(*words, *arguments, url_option, wrong_url, "--timeout", timeout)
        return "" if status and WRONG_ID in output + errors and cluster_id in output + errors else output + errors

    # Each command waits for its whole timeout. Only on a busy machine is the short one too short for a reply.
    problems = {words: refuses(words, "0.1") and refuses(words, "3") for words in commands}
    assert {words: problem for words, problem in problems.items() if problem} == {}


@pytest.mark.parametrize(
    "words", [("redis", "--timeout=1"), ("worker", "shop", "--processes=1")], ids=["redis", "worker"]
)
def test_a_service_logs_that_it_waits_for_the_named_cluster(
    gimmal_cluster: LocalCluster, tmp_path: Path, words: tuple[str, ...]
) -> None:
    (tmp_path / "shop.py").write_text("import gimmal\napp = gimmal.App('shop')\napp.job(lambda: None, name='job')")
    environment = os.environ | {"GIMMAL_URL": f"gimmal://{gimmal_cluster.seeds}/?cluster_id={WRONG_ID}&timeout=1"}
    log = tmp_path / "log"
    words += (f"--listen={free_addresses(1)[0]}",) if "redis" in words else ()
    with log.open("wb") as output:
        command = sys.executable, "-m", "gimmal", *words
        service = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output)
    try:
        wait_until(lambda: f"only cluster {WRONG_ID}" in log.read_text(), "the service logs both ids")
    finally:
        service.terminate()
        service.wait()
