"""The packages in the table of `docs/how-to/integrations/redis-packages.md` work through the gateway."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import distributions
from pathlib import Path

import pytest
import redis

from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import SUITES, packages_directory
from tests.contrib.gateway.gateway_process import gateway
from tests.doc_pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

_PAGE = (ROOT / "docs/how-to/integrations/redis-packages.md").read_text(encoding="utf-8")
IN_TABLE = re.findall(r"^\| `([\w-]+)`", _PAGE.partition("## Packages\n")[2].partition("\n## ")[0], re.MULTILINE)

# The development environment has the other packages of the table, and the other dependencies of these.
INSTALLED = (
    *("celery-once", "channels", "channels-redis", "django-constance", "flask-session", "msgspec"),
    *("fastapi-cache2", "fastapi", "pendulum", "starlette", "tzdata"),
    *("python-socketio", "python-engineio", "bidict", "simple-websocket"),
)

PHP_REQUEST = """
    session_id("ada");
    session_start() or exit(1);
    $visits = $_SESSION["visits"] ?? 0;
    usleep(50000);
    $_SESSION["visits"] = $visits + 1;
    session_write_close();
    echo $visits + 1;
"""


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with LocalCluster(nodes=1, partitions=16) as cluster, gateway(cluster.seeds) as port:
        yield port


def use(package: str, port: int, directory: Path) -> str:
    """Run the use of a package in an empty database, and return its version. `directory` is first in the path."""
    with redis.Redis("127.0.0.1", port, socket_timeout=60) as client:
        client.flushall()
    script = SUITES / "redis_packages.py"
    command = [sys.executable, str(script), package.replace("-", "_"), f"redis://127.0.0.1:{port}/1"]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": str(directory)}, timeout=120, check=True)
    return next(iter(distributions(name=package, path=[str(directory), *sys.path]))).version


@pytest.mark.parametrize("package", IN_TABLE)
def test_a_package_works(package: str, port: int, report: Callable[[str], None]) -> None:
    report(f"{package} {use(package, port, packages_directory(INSTALLED))} works through the gateway")


@pytest.mark.parametrize(("package", "version"), [("redis", "4.6.0"), ("redis", "8.0.0"), ("django-redis", "5.4.0")])
def test_an_earlier_version_works(package: str, version: str, port: int) -> None:
    assert use(package, port, packages_directory((f"{package}=={version}",))) == version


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
