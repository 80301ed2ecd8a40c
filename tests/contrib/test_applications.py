"""gimmal beside large applications, whose code is unchanged. These tests download them into a new environment."""

import os
import shlex
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import uv
from tests.doc_pages import ROOT, SEEDS
from tests.integration.waiting import wait_until

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(1800)]

_GUIDE = ROOT / "docs/how-to/integrations/airflow.md"
_PATIENCE_S = 600.0


def arguments_in_guide(command: str) -> list[str]:
    """Return the arguments of all lines of the guide that start with a command."""
    lines = [line for line in _GUIDE.read_text(encoding="utf-8").splitlines() if line.startswith(f"{command} ")]
    return [word for line in lines for word in shlex.split(line.removeprefix(command))]


def install(directory: Path, requirements: list[str]) -> Path:
    """Make a virtual environment in which `gimmal` is this source, and return the directory of its programs."""
    environment = directory / "venv"
    subprocess.run([uv(), "venv", "--quiet", "--python", sys.executable, environment], check=True)
    local = [f"{ROOT}{each[1:]}" if each.startswith(".") else each for each in requirements]
    options = "--quiet", "--python", environment, "--refresh-package", "gimmal"
    subprocess.run([uv(), "pip", "install", *options, *local], check=True)
    return environment / "bin"


class Airflow:
    """An installation with SQLite and the settings of the guide. Its home has the logs."""

    def __init__(self, home: Path, programs: Path, seeds: str) -> None:
        self.home = home
        (self.port,) = free_ports(1)
        self._environment = {
            **os.environ,
            **dict(SEEDS.sub(seeds, setting).split("=", 1) for setting in arguments_in_guide("export")),
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": "",
            "PYTHONDONTWRITEBYTECODE": "",  # or each process compiles Airflow again
            "AIRFLOW_HOME": str(home),
            "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
            "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{self.port}",
            # On a busy machine, the first reply of the API server takes a minute.
            "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": str(_PATIENCE_S),
            "AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT": str(_PATIENCE_S),
        }
        (home / "dags").mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("airflow_dag.py"), home / "dags")

    @contextmanager
    def started(self, command: str) -> Iterator[subprocess.Popen[bytes]]:
        arguments = ["airflow", *command.split()]
        with (
            (self.home / f"{arguments[1]}.log").open("a") as log,
            subprocess.Popen(arguments, env=self._environment, stdout=log, stderr=log, process_group=0) as process,
        ):
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, command: str) -> None:
        with self.started(command) as process:
            assert process.wait() == 0, f"airflow {command} failed: see {self.home}"

    def select(self, query: str) -> list[tuple[object, ...]]:
        with closing(sqlite3.connect(self.home / "airflow.db", timeout=_PATIENCE_S)) as database:
            return database.execute(query).fetchall()

    def starts(self) -> list[str]:
        """Return the id of a task for each time that it has started."""
        file = self.home / "starts"
        return file.read_text(encoding="utf-8").split() if file.exists() else []

    def is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def has_ended(self) -> bool:
        return bool(self.select("SELECT 1 FROM dag_run WHERE state IN ('success', 'failed')"))


def test_airflow_runs_each_task_once_while_a_node_is_killed(tmp_path: Path, report: Callable[[str], None]) -> None:
    """At the kill, the worker runs two tasks, two others are in the queue, and the scheduler has eight to send."""
    programs = install(tmp_path, arguments_in_guide("pip install"))
    with LocalCluster(nodes=3, partitions=16) as cluster, cluster.connect(timeout=30.0) as db, ExitStack() as stack:
        airflow, queue = Airflow(tmp_path / "airflow", programs, cluster.seeds), db.queue("default")
        for command in "db migrate", "dags reserialize", "dags trigger chains":
            airflow.run(command)
        stack.enter_context(airflow.started(f"api-server --apps execution --host 127.0.0.1 --port {airflow.port}"))
        wait_until(airflow.is_listening, "the API server listens", _PATIENCE_S)
        stack.enter_context(airflow.started("celery worker --concurrency 2 --skip-serve-logs"))
        stack.enter_context(airflow.started("scheduler --skip-serve-logs"))
        stack.callback((airflow.home / "proceed").touch)  # tasks leave the process group of their worker

        wait_until(lambda: len(airflow.starts()) == 2 or airflow.has_ended(), "two tasks run", _PATIENCE_S)
        assert not airflow.has_ended(), f"see {airflow.home}"
        cluster.kill(cluster.leader_of_queue(queue.name))
        (airflow.home / "proceed").touch()
        wait_until(airflow.has_ended, "the DAG ends", _PATIENCE_S)

        assert airflow.select("SELECT state, try_number FROM task_instance") == [("success", 1)] * 12
        assert sorted(airflow.starts()) == [f"{name}{step}" for name in "abcd" for step in range(3)]
        wait_until(lambda: queue.stats()["completed"] == 12, "each task is acknowledged")
        assert (queue.stats()["pending"], queue.stats()["in_progress"], db.count("celery-task-meta-")) == (0, 0, 12)
    report(f"Airflow ran its tasks in the order {' '.join(airflow.starts())}")


def test_pip_resolves_gimmal_beside_superset() -> None:
    options = "--quiet", "--dry-run", "--ignore-installed"
    command = sys.executable, "-m", "pip", "install", *options, f"{ROOT}[celery]", "apache-superset==6.1.0"
    subprocess.run(command, check=True)
