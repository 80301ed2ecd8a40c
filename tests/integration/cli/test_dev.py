"""`gimmal dev`, as a process."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import redis

import gimmal
from gimmal.cli import main
from tests.doc_reader import unused_host
from tests.integration.waiting import PATIENCE_S, state_of


@contextmanager
def dev(*flags: str) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-m", "gimmal", "dev", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def next_line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout is not None
    return str(process.stdout.readline())


def next_event(process: "subprocess.Popen[str]") -> Any:
    return json.loads(next_line(process))


@pytest.mark.slow
def test_a_cluster_runs_until_ctrl_c_and_a_killed_node_returns() -> None:
    host = unused_host()
    with dev("--listen", host, "--restart-after=0") as process:
        _, *rows = (next_line(process).split() for _ in range(4))
        assert [row[:3] for row in rows] == [
            [f"n{number + 1}", f"{host}:77{number}0", f"http://{host}:77{number}3"] for number in range(3)
        ]
        pids = [int(row[3]) for row in rows]
        assert next_line(process) == f"seeds: {host}:7700,{host}:7710,{host}:7720\n"
        assert next_line(process) == f"to watch a failover: kill -9 {pids[2]}\n"
        assert next_line(process) == "Ctrl-C stops the cluster; its data is deleted\n"
        with urlopen(rows[0][2], timeout=PATIENCE_S) as page:
            assert page.status == 200
        os.kill(pids[2], signal.SIGKILL)
        assert next_line(process) == "n3 has exited; it starts again in 0 s\n"
        pids.append(int(next_line(process).removeprefix("n3 was started again: process id ")))
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 0
    assert not any(map(state_of, pids))


@pytest.mark.slow
def test_a_node_that_cannot_start_again_shows_its_error(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    data = tmp_path / "data"
    with dev("--json", f"--data-dir={data}", "--nodes=1", "--listen", unused_host(), "--restart-after=0") as process:
        (node,) = next_event(process)["nodes"]
        os.kill(node["pid"], signal.SIGSTOP)
        data.rename(tmp_path / "moved")
        data.touch()
        os.kill(node["pid"], signal.SIGKILL)
        assert [bool(next_event(process)["pid"]) for _ in range(4)] == [False, True, False, True]
    first_problem = capfd.readouterr().err.splitlines()[0]  # the killed process had no error to show
    assert first_problem.startswith("n1: ")
    assert "Not a directory" in first_problem


@pytest.mark.slow
def test_the_data_directory_serves_the_next_run_on_other_ports_and_with_more_nodes(tmp_path: Path) -> None:
    with dev("--json", f"--data-dir={tmp_path}", "--nodes=2", "--listen", unused_host()) as process:
        with gimmal.connect(next_event(process)["seeds"], timeout=PATIENCE_S) as db:
            db.set("greeting", "hello")
        process.terminate()
        assert process.wait(PATIENCE_S) == 0
    for flags, names in (((), ["n1", "n2"]), (("--nodes=3",), ["n1", "n2", "n3"])):
        with default_port_in_use(), dev("--json", f"--data-dir={tmp_path}", *flags) as process:
            started = next_event(process)
            assert [node["name"] for node in started["nodes"]] == names
            assert "127.0.0.1:7700" not in started["seeds"]
            with gimmal.connect(started["seeds"], timeout=PATIENCE_S) as db:
                assert db.get("greeting") == "hello"
            process.terminate()
            assert process.wait(PATIENCE_S) == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_nodes_have_the_settings_of_the_environment_and_start_again_after_a_drain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("PARTITIONS", "4"), ("MAX_MEMORY", "64mb"), ("LOST_AFTER_S", "90"), ("DATA_DIR", tmp_path)):
        monkeypatch.setenv(f"GIMMAL_{name}", str(value))
    for run in (1, 2):
        with dev("--json", "--listen", unused_host()) as process:
            seeds = next_event(process)["seeds"]
            with gimmal.connect(seeds, timeout=PATIENCE_S) as db:
                assert (db.incr("runs"), len(db.cluster().partitions)) == (run, 4)
            if run == 1:
                assert main(["drain", "n3", "--fewer-replicas", "--seeds", seeds, "--timeout=30"]) == 0
            process.terminate()
            assert process.wait(PATIENCE_S) == 0


@pytest.mark.slow
def test_redis_clients_are_served_while_a_killed_node_returns() -> None:
    host = unused_host()
    with dev("--json", "--redis", "--spread=0", "--listen", host, "--restart-after=0") as process:
        started = next_event(process)
        assert started["redis"] == f"redis://{host}:6379/0"
        with redis.Redis.from_url(started["redis"], socket_timeout=PATIENCE_S) as client:
            assert client.execute_command("GIMMAL", "LAYOUT") == b"SPREAD"
            assert client.eval("return redis.call('incr', 'visits')", 0) == 1
            os.kill(started["nodes"][0]["pid"], signal.SIGKILL)
            assert [next_event(process)["name"], next_event(process)["name"]] == ["n1", "n1"]
            assert client.get("visits") == b"1"
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 0
    assert not any(state_of(node["pid"]) for node in started["nodes"])


@pytest.mark.slow
def test_the_gateway_takes_another_port_beside_a_redis_server() -> None:
    host = unused_host()
    with socket.create_server((host, 6379)), dev("--redis", "--nodes=1", "--listen", host) as process:
        url = [next_line(process) for _ in range(4)][-1].removeprefix("for Redis clients: ").strip()
        assert ":6379/" not in url
        with redis.Redis.from_url(url, socket_timeout=PATIENCE_S) as client:
            assert client.set("greeting", "hello")


def test_the_gateway_names_its_extra_before_a_node_starts(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "lupa", None)
    monkeypatch.setattr("gimmal.testing.LocalCluster", None)
    assert main(["dev", "--redis"]) == 2
    assert "pip install lupa" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variable", "message"),
    [
        ("GIMMAL_CLUSTER_KEY_FILE", "cannot apply GIMMAL_CLUSTER_KEY_FILE"),
        ("GIMMAL_REDIS_PASSWORD", "cannot apply GIMMAL_REDIS_PASSWORD"),
        ("GIMMAL_CONFIG", "cannot apply GIMMAL_CONFIG"),
        ("GIMMAL_MAX_MEMROY", "cannot apply GIMMAL_MAX_MEMROY"),
        ("GIMMAL_FSYNC", "as GIMMAL_FSYNC cannot be 'some'"),
    ],
)
def test_a_variable_that_cannot_be_applied_is_refused(
    variable: str, message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(variable, "some")
    assert main(["dev", "--listen=0.0.0.0"]) == 2
    assert message in capsys.readouterr().err


@contextmanager
def default_port_in_use() -> Iterator[None]:
    with socket.socket() as one:
        with suppress(OSError):  # another program has it
            one.bind(("127.0.0.1", 7703))
        yield


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--listen 0.0.0.0", "it is not a loopback address"),
        ("--one-partition 1", "cannot use --one-partition without --redis"),
        ("--cache 1", "cannot use --cache without --redis"),
        ("--redis --one-partition 256", "the numbers are 0 to 255"),
        ("--redis --spread 0 --share-keys", "two layouts"),
        ("--listen 7700", "expected HOST or HOST:PORT"),
        ("--listen 127.0.0.1:65520", "3 nodes need ports up to 65543"),
        ("--listen {taken}", "cannot listen on {taken}: it is in use"),
        ("--data-dir cluster --nodes 1", "cannot start 1 node: cluster has a cluster of 2"),
        ("--data-dir cluster/n1", "it is the directory of a single node"),
    ],
)
def test_what_cannot_work_is_refused_before_a_node_starts(
    words: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "n2"):
        Path("cluster", name).mkdir(parents=True)
        Path("cluster", name, "journal").touch()
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = f"127.0.0.1:{server.getsockname()[1]}"
        assert main(["dev", *words.format(taken=taken).split()]) == 2
    assert message.format(taken=taken) in capsys.readouterr().err
