"""`gimmal worker` with what containers bring: it is process 1, threads are scarce, and the log collector may hang."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import gimmal
from gimmal.system.stderr import BACKLOG_BYTES_MAX
from tests.integration.waiting import HAS_PROC, PATIENCE_S, wait_until
from tests.integration.worker.workers import Worker, environment_for

pytestmark = pytest.mark.slow

TASKS = """
import faulthandler, os, subprocess, sys, time, gimmal
app = gimmal.App("shop")

@app.job
def shout(size: int) -> None:
    print(("o" * 99 + "\\n") * (size // 100), end="")
    subprocess.run([sys.executable, "-c", f"import sys; sys.stderr.write('e' * {size} + chr(10))"], check=True)
    app.db.incr("done")

@app.job
def wait() -> None:
    app.db.incr("begun")
    while not app.db.get("go"):
        time.sleep(0.02)
    print("last words")
    app.db.incr("done")

@app.job
def run_command() -> None:
    script = "touch begun; until [ -e go ]; do sleep 0.02; done; echo words of a command"
    subprocess.run(script, shell=True, check=True)

@app.job
def list_descriptors() -> None:
    os.system("ls -l /proc/self/fd >descriptors 2>&1")
    app.db.incr("done")

@app.job
def leave_orphan() -> None:
    pid = int(subprocess.check_output("sleep 0.1 >/dev/null & echo $!", shell=True))
    while os.path.exists(f"/proc/{pid}"):
        time.sleep(0.02)
    app.db.incr("done")
    os._exit(7)

@app.job
def break_timer(error: str) -> None:
    def fail(*_, **__):
        if app.db.incr("failures") == 3 or error != "RuntimeError":
            faulthandler.dump_traceback_later = real
        raise eval(error)
    real, faulthandler.dump_traceback_later = faulthandler.dump_traceback_later, fail
"""
UNSHARE = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]


@pytest.fixture
def url(tmp_path: Path) -> str:
    (tmp_path / "tasks.py").write_text(TASKS)
    return f"gimmal://{tmp_path / 'state'}?timeout=30"


@pytest.fixture
def db(url: str) -> Iterator[gimmal.Client]:
    with gimmal.connect(url) as client:
        yield client


@contextmanager
def running(url: str, directory: Path, *wrapper: str, **streams: Any) -> Iterator["subprocess.Popen[bytes]"]:
    command = [*wrapper, sys.executable, "-m", "gimmal", "worker", "tasks"]
    with subprocess.Popen(command, cwd=directory, env=environment_for(url), **streams) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("stderr", [subprocess.STDOUT, subprocess.PIPE], ids=["one pipe", "two pipes"])
def test_it_runs_jobs_and_obeys_sigterm_while_nobody_reads_its_output(
    stderr: int, db: gimmal.Client, url: str, tmp_path: Path
) -> None:
    db.queue("shop.shout").produce_many([{"size": BACKLOG_BYTES_MAX}] * 3)
    with running(url, tmp_path, stdout=subprocess.PIPE, stderr=stderr) as worker:
        wait_until(lambda: db.get("done") == 3, "the jobs are done")
        worker.terminate()
        assert worker.wait(PATIENCE_S) == 0


def test_a_reader_gets_all_output_in_the_stream_to_which_it_was_written(
    db: gimmal.Client, url: str, tmp_path: Path
) -> None:
    db.queue("shop.shout").produce({"size": 500_000})
    with running(url, tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as worker, ThreadPoolExecutor() as pool:
        streams = pool.submit(worker.communicate, timeout=3 * PATIENCE_S)
        wait_until(lambda: db.get("done"), "the job is done")
        worker.terminate()
        output, errors = streams.result()
    assert output == (b"o" * 99 + b"\n") * 5_000
    assert b"e" * 500_000 in errors
    assert b"process stopping" in errors


def test_a_job_can_print_after_the_supervisor_was_killed(db: gimmal.Client, url: str, tmp_path: Path) -> None:
    db.queue("shop.wait").produce({})
    with running(url, tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as worker:
        assert worker.stdout is not None
        wait_until(lambda: db.get("begun"), "the job runs")
        worker.kill()
        assert any(b"process stopping" in line for line in worker.stdout)
        db.set("go", 1)
        assert b"last words" in worker.stdout.read()


def test_a_command_can_print_after_the_supervisor_was_killed(db: gimmal.Client, url: str, tmp_path: Path) -> None:
    db.queue("shop.run_command").produce({})
    with running(url, tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as worker:
        assert worker.stdout is not None
        wait_until((tmp_path / "begun").exists, "the command runs")
        worker.kill()
        assert any(b"process stopping" in line for line in worker.stdout)
        (tmp_path / "go").touch()
        output = worker.stdout.read()
    assert b"words of a command\n" in output
    assert b"completed" in output


@pytest.mark.skipif(not HAS_PROC, reason="it reads /proc")
def test_a_command_inherits_no_descriptors_of_the_worker(db: gimmal.Client, url: str, tmp_path: Path) -> None:
    """A daemon that has the worker's output would keep the reader of that output waiting for ever."""
    db.queue("shop.list_descriptors").produce({})
    with running(url, tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE):
        wait_until(lambda: db.get("done"), "the job is done")
    assert re.findall("pipe:|socket:|memfd:", (tmp_path / "descriptors").read_text()) == []


def test_as_process_one_it_reaps_orphans_and_knows_how_its_own_processes_exit(
    db: gimmal.Client, url: str, tmp_path: Path
) -> None:
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("this account cannot create a namespace for processes")
    db.queue("shop.leave_orphan").produce({})
    log = tmp_path / "log"
    with log.open("wb") as file, running(url, tmp_path, *UNSHARE, stderr=file):
        wait_until(lambda: db.get("done"), "the orphan has disappeared")
        wait_until(lambda: re.search(r"\[1\] process \d+ exited: status 7", log.read_text()), "the crash is logged")


@pytest.mark.parametrize(("error", "failures"), [("RuntimeError", 3), ("MemoryError", 1)])
def test_an_error_of_the_main_thread_does_not_repeat_a_running_job(
    error: str, failures: int, db: gimmal.Client, url: str, tmp_path: Path
) -> None:
    """Python raises RuntimeError if it cannot start a thread. After another error, the process is replaced."""
    db.queue("shop.wait").produce({})
    with Worker(tmp_path, url, "tasks") as worker:
        wait_until(lambda: db.get("begun"), "the job runs")
        db.queue("shop.break_timer").produce({"error": error})
        wait_until(lambda: db.get("failures") == failures, "the timer has failed")
        if error != "RuntimeError":
            worker.wait_for("process ready", 2)
        db.set("go", 1)
        worker.wait_for(r"job wait \S+ (is )?completed")
        assert worker.stop() == 0
    assert db.get_many(["begun", "done"]) == {"begun": 1, "done": 1}
    assert ("Traceback" in worker.log) is (error != "RuntimeError")


def test_it_exits_if_the_system_refuses_each_process() -> None:
    program = "import sys, gimmal.cli; sys.executable = '/missing'; sys.exit(gimmal.cli.main(['worker', 'tasks']))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 1
    assert re.search(b"cannot start a process: .*/missing.*\n.*worker cannot start", done.stderr)
