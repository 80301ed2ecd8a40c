"""`gimmal.open`: users and the node that they share."""

import asyncio
import gc
import os
import shutil
import signal
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import gimmal
from gimmal.client.local.directory import StoreDirectory
from gimmal.client.options import NO_KEY
from gimmal.launcher.store_config import prepare
from gimmal.system.ports import NODE_PORT_COUNT, free_run
from tests.integration.local.stores import node_processes, operations_sent, port_of, serving_node
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until

LONG_S = 60.0


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """A directory that does not exist yet. No node is left after the test."""
    path = tmp_path / "a store?" / "state"
    yield path
    wait_until(lambda: not node_processes(path), "the node has ended")


@pytest.fixture
def processes() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def start(stack: ExitStack, *words: object) -> "subprocess.Popen[str]":
    command = [sys.executable, *map(str, words)]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    return process


def line_of(process: "subprocess.Popen[str]") -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def url_of(directory: Path) -> str:
    return f"gimmal://{str(directory).replace('?', '%3F')}"


def test_a_store_keeps_its_data_without_a_process_and_can_be_moved(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GIMMAL_KEY_FILE", "the key of another cluster")
    monkeypatch.setenv("GIMMAL_MAX_ENTRIES", "a setting of another node")
    first, shell = directory.with_name("first"), Shell(capsys)
    with gimmal.open(first, timeout=LONG_S) as db:
        assert db.incr("visits") == 1
        assert shell("incr", "visits", "--seeds", url_of(first), "--timeout=60") == (0, "2\n", "")
        assert shell("status", "--seeds", f"{url_of(first)}?timeout=60", "--timeout=60")[0] == 0
        assert shell("health", "--node", url_of(first), "--timeout=60")[0] == 0
        with pytest.raises(gimmal.AuthenticationFailed):
            gimmal.connect(url_of(first), key_file=NO_KEY, timeout=LONG_S)
    assert node_processes(first) == []
    assert os.environ["GIMMAL_KEY_FILE"] == "the key of another cluster"
    assert [stat.S_IMODE(path.stat().st_mode) for path in (first, first / "cluster.key")] == [0o700, 0o600]
    first.rename(directory)

    async def count() -> int:
        async with gimmal.open_async(directory, timeout=LONG_S) as db:
            return await db.incr("visits")

    assert asyncio.run(count()) == 3
    assert f"member of cluster {(directory / 'cluster.id').read_text()}\n" in (directory / "node.log").read_text()
    assert node_processes(directory) == []


COUNTER = """
import sys, gimmal
with gimmal.open(sys.argv[1], timeout=60) as db:
    for number in range(300):
        db.incr("count")
        if number % 100 == 0:
            print(flush=True)
    print("done", flush=True)
    input()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_four_processes_count_exactly_while_their_node_is_killed(directory: Path, processes: ExitStack) -> None:
    counters = [start(processes, "-c", COUNTER, directory) for _ in range(4)]
    pid = 0
    for _ in range(3):
        assert line_of(counters[0]) == ""
        os.kill(pid := serving_node(directory, other_than=pid), signal.SIGKILL)
    for counter in counters:
        while line_of(counter) != "done":
            assert counter.poll() is None
    pid = serving_node(directory, other_than=pid)
    wait_until(lambda: node_processes(directory) == [pid], "one node is left")
    with gimmal.open(directory, timeout=LONG_S) as db:
        assert db.get("count") == 1_200
    assert node_processes(directory) == [pid]
    for counter in counters:
        counter.kill()  # the fixture checks that the node ends


FORKING = """
import os, sys, gimmal
db = gimmal.open(sys.argv[1], timeout=60)
db.set("count", 1)
closed, closing = os.pipe()
if os.fork():
    db.close()
    os.write(closing, b"!")
    os.wait()
    sys.exit()
os.read(closed, 1)
print(db.incr("count"), flush=True)
input()
print(db.incr("count"), flush=True)
db.close()
"""


@pytest.mark.slow
def test_a_child_process_keeps_the_node_and_starts_it_again(directory: Path, processes: ExitStack) -> None:
    program = start(processes, "-W", "ignore", "-c", FORKING, directory)
    pid = serving_node(directory)
    assert line_of(program) == "2"
    assert node_processes(directory) == [pid]
    os.kill(pid, signal.SIGKILL)
    assert program.communicate("\n")[0] == "3\n"
    assert node_processes(directory) == []


@pytest.mark.slow
def test_a_copy_of_an_open_store_gets_its_own_node(directory: Path) -> None:
    original = directory.with_name("original")
    with gimmal.open(original, timeout=LONG_S) as db:
        db.set("owner", "original")
        shutil.copytree(original, directory)
        with gimmal.open(directory, timeout=LONG_S) as copy:
            assert copy.get("owner") == "original"
            copy.set("owner", "copy")
        assert db.get("owner") == "original"
    assert port_of(directory) != port_of(original)


@pytest.mark.slow
def test_the_node_of_a_store_that_is_moved_while_open_stays_out_of_its_successor(directory: Path) -> None:
    moved = directory.with_name("moved")

    def segments(store: Path) -> int:
        return len(list((store / "data" / "log").iterdir()))

    with gimmal.open(directory, timeout=LONG_S) as db:
        directory.rename(moved)
        (directory / "data" / "log").mkdir(parents=True)
        first = {*(moved / "data" / "log").iterdir()}
        while {*(moved / "data" / "log").iterdir()} <= first and not segments(directory):
            db.set("large", bytes(4 * 2**20))
        assert segments(directory) == 0
        with gimmal.open(moved, timeout=LONG_S) as other:
            assert len(other.get("large")) == 4 * 2**20


@pytest.mark.slow
def test_open_clients_follow_a_node_to_other_ports(directory: Path) -> None:
    async def run() -> None:
        with gimmal.open(directory, timeout=LONG_S) as db, db.subscribe("news") as news:
            async with gimmal.open_async(directory, timeout=LONG_S) as other:
                assert db.incr("count") == 1
                file = directory / "gimmal.toml"
                file.write_text(file.read_text().replace(str(port_of(directory)), str(free_run(3))))
                os.kill(serving_node(directory), signal.SIGKILL)
                assert await other.incr("count") == 2
            assert db.incr("count") == 3
            wait_until(lambda: db.publish("news", "moved") == 1, "the subscriber has followed")
            assert "moved" in (getattr(news.get(timeout=LONG_S), "payload", None) for _ in range(3))

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "text", "complaint"),
    [
        ("gimmal.toml", "name = ", "is not TOML"),
        ("gimmal.toml", "", "has no setting 'data_dir'"),
        ("cluster.key", "?", "cluster.key is not TOML"),
        ("data", "", "data"),
    ],
)
def test_a_node_that_cannot_start_is_started_once(directory: Path, file: str, text: str, complaint: str) -> None:
    directory.mkdir(parents=True)
    (directory / file).write_text(text)
    with pytest.raises(gimmal.ConfigError, match=f"(?s)exited during startup.*node.log ends with:.*{complaint}"):
        gimmal.open(directory)
    assert (directory / "node.log").read_text().count("ConfigError") == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # of the sockets of the dropped client
def test_a_cancelled_open_and_a_dropped_client_release_the_store(directory: Path) -> None:
    async def cancel() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05), gimmal.open_async(directory):
                pass

    of_other_tests = set(threading.enumerate())
    asyncio.run(cancel())
    wait_until(lambda: not node_processes(directory), "the node has ended")
    assert gimmal.open(directory, timeout=LONG_S).incr("count") == 1
    wait_until(lambda: gc.collect() >= 0 and not node_processes(directory), "the node has ended")
    watchers = [one for one in set(threading.enumerate()) - of_other_tests if one.name == "gimmal-store"]
    wait_until(lambda: not any(one.is_alive() for one in watchers), "the thread has ended")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_two_nodes_join_without_a_stale_read_and_serve_all_data_after_the_last_close(
    directory: Path, processes: ExitStack, capsys: pytest.CaptureFixture[str]
) -> None:
    values, key = {f"key{number}": number for number in range(1_000)}, directory / "cluster.key"
    seeds = [f"127.0.0.1:{free_run(NODE_PORT_COUNT)}" for _ in range(2)]
    with gimmal.open(directory, timeout=LONG_S) as db, gimmal.open(directory, timeout=LONG_S) as reader:

        def has_grown() -> bool:
            values.update({name: values[name] + 1 for name in watched})
            db.set_many({name: values[name] for name in watched})
            assert [reader.get(name) for name in watched * 2] == [values[name] for name in watched * 2]
            return "each node may fail" in Shell(capsys)(*doctor)[1]

        db.set_many(values)
        watched = list(reader.get_many(values))[::50]  # all keys are in shared memory now
        for name, seed in zip(("n2", "n3"), seeds, strict=True):
            join = f"--join=127.0.0.1:{port_of(directory) + 1}"
            flags = f"--name={name}", f"--listen={seed}", join, "--storage=memory"
            start(processes, "-m", "gimmal", "node", *flags, f"--cluster-key-file={key}", "--log-level=error")
        doctor = "doctor", "--seeds", url_of(directory), "--timeout=30"
        wait_until(has_grown, "the cluster has grown", 200)
        assert "shared memory" not in " ".join(Shell(capsys)(*doctor)[1].split())
        values.update({name: -value for name, value in values.items()})
        db.set_many(values)
        sent = operations_sent(reader)
        assert [reader.get(name) for name in watched * 2] == [values[name] for name in watched * 2]
        assert operations_sent(reader) - sent == 2 * len(watched), "the node of a cluster shares no records"
        assert reader.get_many(values) == values
    assert node_processes(directory) == []
    with gimmal.connect(seeds, key_file=key, timeout=LONG_S) as db:
        assert db.get_many(values) == values
        assert db.incr("count") == 1
    with gimmal.open(directory, timeout=LONG_S) as db:
        assert db.incr("count") == 2


@pytest.mark.slow
def test_a_permanent_node_takes_over_at_another_address_and_stays(directory: Path, processes: ExitStack) -> None:
    with gimmal.open(directory, timeout=LONG_S) as db:
        db.set("count", 1)
        pid, log = serving_node(directory), directory / "permanent.log"
        words = "node", f"--config={directory / 'gimmal.toml'}", f"--listen=127.0.0.2:{free_run(NODE_PORT_COUNT)}"
        with log.open("w") as output:
            node = processes.enter_context(subprocess.Popen([sys.executable, "-m", "gimmal", *words], stderr=output))
        processes.callback(node.kill)
        wait_until(lambda: f"node waits: process {pid} " in log.read_text(), "the permanent node waits")
        os.kill(pid, signal.SIGTERM)
        assert db.incr("count") == 2
    assert serving_node(directory) == node.pid
    with gimmal.open(directory, timeout=LONG_S) as db:
        assert db.incr("count") == 3
    assert node_processes(directory) == []


CELERY_APP = """
import celery, gimmal.contrib.celery

app = celery.Celery(broker={url!r}, backend={url!r})


@app.task(name="add")
def add(first, second):
    return first + second
"""


@pytest.mark.slow
def test_a_celery_task_runs_without_a_server(directory: Path, processes: ExitStack, tmp_path: Path) -> None:
    pytest.importorskip("celery")
    (tmp_path / "tasks.py").write_text(CELERY_APP.format(url=f"{url_of(directory)}?timeout=60"))
    worker = start(processes, "-m", "celery", f"--workdir={tmp_path}", "--app=tasks", "worker", "--concurrency=1")
    caller = [
        sys.executable,
        "-c",
        "import sys; sys.path.append('.'); import tasks; print(tasks.add.delay(2, 3).get(90))",
    ]
    try:
        assert subprocess.check_output(caller, cwd=tmp_path, text=True) == "5\n"
    finally:
        worker.terminate()
        worker.wait(LONG_S)


IMPORTS_OF_A_NODE = """
import sys, gimmal.launcher.on_demand, gimmal.launcher.services, gimmal.launcher.store_config
sys.exit(not {"typer", "rich", "pydantic", "gimmal.cli"}.isdisjoint(sys.modules))
"""


@pytest.mark.slow
def test_the_node_imports_neither_the_command_line_nor_pydantic() -> None:
    assert subprocess.call([sys.executable, "-c", IMPORTS_OF_A_NODE]) == 0


@pytest.mark.slow
def test_a_store_whose_log_was_cut_says_so(directory: Path) -> None:
    with gimmal.open(directory, timeout=LONG_S) as db:
        db.set_many({f"key{number}": "x" * 100 for number in range(500)})
    wait_until(lambda: not node_processes(directory), "the node has ended")
    segment = max((directory / "data" / "log").iterdir())
    os.truncate(segment, segment.stat().st_size * 3 // 4)
    with gimmal.open(directory, timeout=LONG_S) as db:
        wait_until(lambda: bool(db.cluster().partitions[0].returned), "the node is registered")
        with pytest.raises(gimmal.GimmalError, match="the log on n1 is damaged or cut"):
            db.get("key1", timeout=1.0)


@pytest.mark.slow
def test_a_node_does_not_overwrite_a_copy_that_was_put_back_under_it(directory: Path, tmp_path: Path) -> None:
    with gimmal.open(directory, timeout=LONG_S) as db:
        db.set("key", "saved")
    wait_until(lambda: not node_processes(directory), "the node has ended")
    shutil.copytree(directory / "data", tmp_path / "copy")
    with gimmal.open(directory, timeout=LONG_S) as db:
        db.set("key", "deleted")
        shutil.rmtree(directory / "data")
        (tmp_path / "copy").rename(directory / "data")
    wait_until(lambda: not node_processes(directory), "the node has ended")
    with gimmal.open(directory, timeout=LONG_S) as db:
        assert db.get("key") == "saved"


def test_the_clients_of_a_deleted_store_say_so_and_shared_opens_a_new_one(directory: Path) -> None:
    url = f"{url_of(directory)}?timeout=60"

    async def run() -> None:
        with gimmal.shared(url) as db:
            async with gimmal.open_async(directory, timeout=LONG_S) as other:
                assert db.incr("count") == 1
                shutil.rmtree(directory)
                await asyncio.to_thread(wait_until, lambda: db.is_closed and other.is_closed, "both have noticed it")
                with pytest.raises(gimmal.ClientClosed, match="was deleted while it was open"):
                    db.get("count")
                with pytest.raises(gimmal.ClientClosed, match="was deleted while it was open"):
                    await other.get("count")
            with gimmal.shared(url) as new:
                assert new.incr("count") == 1
                assert (directory / "node.version").read_text().split()[1] == gimmal.__version__

    asyncio.run(run())


@pytest.mark.slow
def test_git_sees_the_files_of_the_user_and_none_of_the_store(directory: Path) -> None:
    subprocess.run(["git", "init", "--quiet", directory], check=True)
    (directory / "notes.txt").touch()
    with gimmal.open(directory, timeout=LONG_S) as db:
        db.set("key", 1)
    seen = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=directory, text=True)
    assert seen.split() == [".gitignore", "notes.txt"]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_store_keeps_its_number_of_partitions_without_a_setting(
    directory: Path, tmp_path: Path, processes: ExitStack, capsys: pytest.CaptureFixture[str]
) -> None:
    values, store = {f"key{number}": number for number in range(1_000)}, StoreDirectory(directory)
    shell, backup = Shell(capsys), str(tmp_path / "backup")
    directory.mkdir(parents=True)
    prepare(store)
    settings = store.config_file.read_text()
    store.config_file.write_text(f"{settings}partitions = 256\n")  # not the default
    with gimmal.open(directory, timeout=LONG_S) as db:
        db.set_many(values)
    store.config_file.write_text(settings)

    with gimmal.open(directory, timeout=LONG_S) as db:
        flags = (
            "--name=n2",
            "--storage=memory",
            f"--listen=127.0.0.1:{free_run(NODE_PORT_COUNT)}",
            f"--join=127.0.0.1:{port_of(directory) + 1}",
        )
        start(processes, "-m", "gimmal", "node", *flags, f"--cluster-key-file={store.key_file}", "--log-level=error")
        wait_until(lambda: [node.partitions_in_sync for node in db.cluster().nodes] == [256, 256], "n2 has all", 200)
        assert shell("backup", backup, "--seeds", url_of(directory), "--timeout=60")[0] == 0

    with gimmal.open(tmp_path / "new", timeout=LONG_S) as db:
        assert shell("restore", backup, "--seeds", url_of(tmp_path / "new"), "--timeout=60")[0] == 0
        assert (len(db.cluster().partitions), db.get_many(values)) == (64, values)
