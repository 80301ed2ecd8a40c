"""The uses in `docs/how-to/integrations/redis-packages.md` work through the gateway while a node is killed.

Starting a cluster and waiting for a failover cost more than most uses. So one fixture runs all selected uses around one
kill, and each test only looks at the outcome of its use. `framework_suites/redis_packages` has the uses.
"""

import fcntl
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import pytest
import redis

from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import SUITES, environment_with, packages_directory
from tests.contrib.gateway.gateway_process import gateway
from tests.doc_pages import ROOT
from tests.integration.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

_PAGE = (ROOT / "docs/how-to/integrations/redis-packages.md").read_text(encoding="utf-8")
_ROWS = re.findall(r"^\| `(\w+)` \| (.+?) \| (.+?) \|", _PAGE, re.MULTILINE)
_REDIS_PY = re.findall(r"the packages use redis-py ([\d.]+\d)", _PAGE)[0]
# Its limiter imports these. Its extra `proxy` has them too, but is large and excludes RQ 3.
_OF_LITELLMS_PROXY = ("backoff", "expression", "fastapi-sso")
_PATIENCE_S = 700.0
_STARTING_MAX = 8
"""Uses that import their packages at the same time. More would only wait for the CPU."""

# For each word in the column "database": whether the database is in one partition, and the error that the use must get.
_CASES = {
    "spread": [(False, "")],
    "one partition": [(True, "")],
    "both": [(False, ""), (True, "")],
    "needs one partition": [(True, ""), (False, "--one-partition")],
    "none": [(True, "consumer groups")],
}

PHP_REQUEST = """
    session_id("ada");
    session_start() or exit(1);
    $visits = $_SESSION["visits"] ?? 0;
    usleep(50000);
    $_SESSION["visits"] = $visits + 1;
    session_write_close();
    echo $visits + 1;
"""


class Use(NamedTuple):
    name: str
    requirements: tuple[str, ...]
    is_in_one_partition: bool
    error: str

    def __str__(self) -> str:
        return f"{self.name}-{self.requirements[0]}-{'one_partition' if self.is_in_one_partition else 'spread'}"


USES = [
    Use(name, tuple(packages.replace(", ", ",").replace(" ", "==").split(",")), *case)
    for name, packages, database in _ROWS
    for case in _CASES[database]
]


def shared_requirements() -> list[str]:
    """Return the first version of each package. A use with another version of one gets its own directory."""
    first = {"redis": f"redis=={_REDIS_PY}"}
    for use in USES:
        names = [requirement.partition("==")[0] for requirement in use.requirements]
        if not first.keys() & names:
            first.update(zip(names, use.requirements, strict=True))
    return [*first.values(), "httpx", *_OF_LITELLMS_PROXY]


class Run:
    """The processes of one use, and its directory."""

    def __init__(self, use: Use, url: str, directory: Path) -> None:
        shared = shared_requirements()
        own = [] if set(use.requirements) <= set(shared) else [packages_directory(use.requirements)]
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(str, [SUITES, *own])),
            "PYTHONDONTWRITEBYTECODE": "",
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",  # or importing LiteLLM downloads its list of prices
        }
        # With the priority of the nodes, so many processes would starve them until they lose their majority.
        command = ["nice", "-n", "15", str(environment_with(shared) / "python"), "-m", "redis_packages", use.name, url]
        self._directory = directory
        directory.mkdir()
        with (directory / "log").open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=directory, env=environment, stdout=log, stderr=log, process_group=0
            )

    def has_ended(self) -> bool:
        if self.process.returncode is None and self.process.poll() is not None:
            self.kill()  # its workers
        return self.process.returncode is not None

    def is_starting(self) -> bool:
        return not self.has_ended() and not (self._directory / "ready").exists()

    def output(self) -> str:
        return (self._directory / "log").read_text(encoding="utf-8", errors="replace")

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


def create_databases(uses: Sequence[Use], numbers: Sequence[int], port: int) -> None:
    def create(use: Use, number: int) -> None:
        with redis.Redis("127.0.0.1", port, db=number, socket_timeout=60) as client:
            client.execute_command("GIMMAL", "LAYOUT", "ONE-PARTITION" if use.is_in_one_partition else "SPREAD")

    with ThreadPoolExecutor(len(uses)) as pool:  # each change takes a second
        list(pool.map(create, uses, numbers))


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[Use, Run]:
    """The ended runs of the selected uses. The killed node leads all databases that are in one partition."""
    parameters = [item.callspec.params for item in request.session.items if hasattr(item, "callspec")]
    uses = [each["use"] for each in parameters if isinstance(each.get("use"), Use)]
    directory, runs = tmp_path_factory.mktemp("uses"), dict[Use, Run]()
    environment_with(shared_requirements())
    with LocalCluster(nodes=3) as cluster, gateway(cluster.seeds) as port, ExitStack() as stack:
        cluster.wait_balanced()
        victim = cluster.leader_of("{redis-db:1}")
        numbers = [number for number in range(1, 256) if cluster.leader_of(f"{{redis-db:{number}}}") == victim]
        assert len(numbers) >= len(uses)
        create_databases(uses, numbers, port)
        gates = {name: stack.enter_context((directory / name).open("w")) for name in ("continue", "killed")}
        for gate in gates.values():
            fcntl.flock(gate, fcntl.LOCK_EX)

        def starting() -> list[Use]:
            return [use for use, run in runs.items() if run.is_starting()]

        for use, number in zip(uses, numbers, strict=False):
            wait_until(lambda: len(starting()) < _STARTING_MAX, "another use may start", _PATIENCE_S)
            url = f"redis://127.0.0.1:{port}/{number}?socket_timeout={_PATIENCE_S}"
            runs[use] = Run(use, url, directory / f"{number}-{use.name}")
            stack.callback(runs[use].kill)
        wait_until(lambda: not starting(), "all uses have done a third of their work", _PATIENCE_S)
        gates["continue"].close()
        time.sleep(0.05 + 0.01 * len(uses))  # so that the kill meets commands that are under way
        cluster.kill(victim)
        gates["killed"].close()
        with suppress(AssertionError):  # a use that hangs is killed, and fails only its own test
            wait_until(lambda: sum(run.has_ended() for run in runs.values()) == len(runs), "all end", _PATIENCE_S)
    return runs


@pytest.mark.parametrize("use", [use for use in USES if not use.error], ids=str)
def test_a_package_works_while_a_node_is_killed(use: Use, runs: dict[Use, Run], report: Callable[[str], None]) -> None:
    assert runs[use].process.returncode == 0, runs[use].output()
    for line in re.findall(r"\d+ of \d+ messages arrived", runs[use].output()):
        report(f"{use.name}: {line}")


@pytest.mark.parametrize("use", [use for use in USES if use.error], ids=str)
def test_a_package_that_cannot_work_is_told_why(use: Use, runs: dict[Use, Run]) -> None:
    assert runs[use].process.returncode == 1, runs[use].output()
    assert re.search(f"ResponseError: .*{use.error}", runs[use].output()), runs[use].output()


def test_the_page_lists_every_use() -> None:
    sources = "".join(path.read_text(encoding="utf-8") for path in (SUITES / "redis_packages").glob("*.py"))
    assert set(re.findall(r"def ([a-z]\w+)\(url\)", sources)) == {use.name for use in USES}


def test_concurrent_requests_of_php_take_turns_with_a_session(port: int) -> None:
    if not shutil.which("php") or subprocess.run(["php", "--ri", "redis"], capture_output=True, check=False).returncode:
        pytest.skip("needs PHP with phpredis: apt-get install php-cli php-redis")
    settings = {
        "display_errors": "1",
        "session.save_handler": "redis",
        "session.save_path": f'"tcp://127.0.0.1:{port}?database=2"',
        "redis.session.locking_enabled": "1",
        "redis.session.lock_expire": "600",
        "redis.session.lock_retries": "3000",
        "redis.session.lock_wait_time": "10000",
    }
    command = ["php", *(f"-d{name}={value}" for name, value in settings.items()), "-r", PHP_REQUEST]
    with ThreadPoolExecutor(4) as pool:
        outputs = pool.map(lambda _: subprocess.check_output(command, text=True, timeout=120), range(8))
        assert sorted(outputs) == list("12345678")
    with redis.Redis("127.0.0.1", port, db=2, socket_timeout=60) as client:
        assert client.keys() == [b"PHPREDIS_SESSION:ada"]
