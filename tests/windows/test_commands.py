"""The `gimmal` command on Windows: code pages, binary pipes, private files, child processes and Ctrl-C."""

import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

import gimmal
from tests.integration.stopping import ask_to_stop
from tests.integration.waiting import PATIENCE_S, state_of, wait_until
from tests.integration.worker.workers import Worker
from tests.windows.commands import TEXT, next_line, python, run

JOBS = """
import os, subprocess, sys, time, gimmal
app = gimmal.App(os.environ["APP"])

@app.job
def crash_once(key: str) -> None:
    if app.db.get(key) is None:
        command = subprocess.Popen([sys._base_executable, "-S", "-c", "import time; time.sleep(600)"])
        app.db.set(key, command.pid)
        os._exit(3)
    print("survived 中文", sys.prefix)

@app.job
def run_command() -> None:
    script = "import os, time\\nprint('command began', flush=True)\\nwhile not os.path.exists('go'): time.sleep(0.05)"
    print("command exited with", subprocess.call([sys.executable, "-S", "-c", script]))
"""


def accounts_with_access(file: str) -> set[str]:
    """Return the security identifiers in the access control list of a file."""
    import ctypes

    security, descriptor, text = (
        vars(ctypes)["WinDLL"]("advapi32"),
        ctypes.create_string_buffer(4096),
        ctypes.c_wchar_p(),
    )
    only_list = 4  # DACL_SECURITY_INFORMATION
    assert security.GetFileSecurityW(file, only_list, descriptor, len(descriptor), ctypes.byref(ctypes.c_ulong()))
    assert security.ConvertSecurityDescriptorToStringSecurityDescriptorW(
        descriptor, 1, only_list, ctypes.byref(text), None
    )
    return set(re.findall(r"\(A;[^)]*;([^;)]+)\)", text.value or ""))


def test_text_and_bytes_pass_pipes_unchanged(db: gimmal.Client, gimmal_prefix: str) -> None:
    run("set", gimmal_prefix, TEXT)
    assert db.get(gimmal_prefix) == TEXT
    assert run("get", gimmal_prefix) == f"{TEXT}\n".encode()
    db.set(gimmal_prefix, b"\n\r\n\x1a\xff")
    assert run("get", gimmal_prefix) == b"\n\r\n\x1a\xff\n"
    assert "中文" in run("get", "key", "--seeds", "中文:x", status=2).decode()


def test_the_null_device_is_no_terminal_that_could_confirm(db: gimmal.Client, gimmal_prefix: str) -> None:
    db.set(f"{gimmal_prefix}key", 1)
    command, null = [sys.executable, "-m", "gimmal", "del", "--prefix", gimmal_prefix], subprocess.DEVNULL
    assert subprocess.run(command, stdin=null, stdout=null, stderr=null, check=False).returncode == 0
    assert db.count(gimmal_prefix) == 0


def test_a_command_is_silent_when_its_reader_has_exited(db: gimmal.Client, gimmal_prefix: str) -> None:
    db.set(gimmal_prefix, "x" * 500_000)
    script = "import subprocess, sys; p = subprocess.Popen(sys.argv[1:], stdout=-1); p.stdout.close(); print(p.wait())"
    with python("-c", script, sys.executable, "-m", "gimmal", "get", gimmal_prefix) as process:
        assert next_line(process) == "1"


def test_a_backup_is_private_and_can_be_restored_from_a_pipe(db: gimmal.Client, gimmal_prefix: str) -> None:
    db.set(gimmal_prefix, b"\n\r\n\x1a")
    Path("all.gimmal").write_bytes(b"an earlier backup")
    run("backup", "all.gimmal")
    assert len(accounts_with_access("all.gimmal") - {"SY"}) == 1
    run("backup", "all.gimmal", "--check")
    streamed = run("backup", "-")
    db.delete(gimmal_prefix)
    run("restore", "--replace", "-", given=streamed)
    assert db.get(gimmal_prefix) == b"\n\r\n\x1a"


def test_only_its_owner_and_the_system_can_read_a_key_file(db: gimmal.Client) -> None:
    run("auth", "new", "cluster")
    run("auth", "new", "web", "--read", "*")
    (owner,) = accounts_with_access("web.key") - {"SY"}
    assert accounts_with_access("cluster.key") == {owner, "SY"} != accounts_with_access("access.toml")
    assert b"never overwritten" in run("auth", "new", "cluster", status=2)


@pytest.mark.parametrize("command", ["status", "doctor", "top --duration 0.2"])
def test_a_command_for_operators_succeeds(command: str, db: gimmal.Client) -> None:
    assert json.loads(run(*command.split(), "--json"))


def test_a_node_is_refused(db: gimmal.Client) -> None:
    assert b"docker compose up" in run("node", status=2)


def test_the_dashboard_serves_until_ctrl_c(db: gimmal.Client) -> None:
    with python("-m", "gimmal", "dashboard", "--json") as process:
        url = json.loads(next_line(process))["url"]
        for _ in range(3):
            with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE_S) as page:
                assert b"<html" in page.read()
        ask_to_stop(process)
        assert b"Traceback" not in process.communicate(timeout=PATIENCE_S)[0]


def test_after_ctrl_c_the_bench_checks_and_removes_its_data(db: gimmal.Client) -> None:
    with python("-m", "gimmal", "bench", "--rate", "50", "--duration", "600", "--processes", "1") as process:
        while not next_line(process).startswith("2 "):
            assert process.poll() is None
        ask_to_stop(process)
        assert b"OK: the data matches" in process.communicate(timeout=2 * PATIENCE_S)[0]


def test_the_worker_kills_the_commands_of_a_crashed_process_and_ctrl_c_spares_them(
    db: gimmal.Client, url: str, tmp_path: Path, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("shop.py").write_text(JOBS, encoding="utf-8")
    monkeypatch.setenv("APP", gimmal_prefix.rstrip(":"))
    with Worker(tmp_path, url, "shop") as worker:
        with python("-c", f"import shop; shop.crash_once.enqueue({gimmal_prefix!r})") as caller:
            assert caller.wait() == 0
        worker.wait_for(r"exited: status 3; it was running \S*crash_once")
        worker.wait_for(re.escape(f"survived 中文 {sys.prefix}"))
        wait_until(lambda: not state_of(db.get(gimmal_prefix)), "the command was killed")

        with python("-c", "import shop; shop.run_command.enqueue()") as caller:
            assert caller.wait() == 0
        worker.wait_for("command began")
        ask_to_stop(worker.process)
        worker.wait_for("process stopping: running jobs 1")
        Path("go").touch()
        assert worker.process.wait(2 * PATIENCE_S) == 0
        assert "command exited with 0" in worker.log
