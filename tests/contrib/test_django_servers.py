"""A Django site under servers that import it once, and then fork their workers."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import gimmal
from gimmal.contrib.django import GimmalCache
from gimmal.testing import LocalCluster

pytestmark = pytest.mark.slow

REQUESTS = 20
PATHS = Path(__file__).parent, Path(gimmal.__file__).parent.parent, sysconfig.get_path("purelib")


def gunicorn(descriptor: int) -> list[str]:
    options = "--preload", "--workers=2", f"--bind=fd://{descriptor}"
    return [sys.executable, "-m", "gunicorn", *options, "django_site:application"]


def uwsgi(descriptor: int) -> list[str]:
    of_debian = f"uwsgi_python{sys.version_info.major}{sys.version_info.minor}"
    program = shutil.which("uwsgi", path=sysconfig.get_path("scripts")) or shutil.which(of_debian)
    if program is None:
        pytest.skip("needs uWSGI: `.venv/bin/pip install uwsgi`, or `apt-get install uwsgi-plugin-python3`")
    options = "--master", "--processes=2", "--die-on-term", "--need-app", f"--http-socket=fd://{descriptor}"
    return [program, *options, "--module=django_site:application"]


@pytest.mark.parametrize("command", [gunicorn, uwsgi])
def test_workers_use_the_cache_that_their_master_has_used(
    gimmal_cluster: LocalCluster, command: Callable[[int], list[str]], tmp_path: Path
) -> None:
    url = f"gimmal://{gimmal_cluster.seeds}/?timeout=20"
    environment = {**os.environ, "GIMMAL_URL": url, "PYTHONPATH": os.pathsep.join(map(str, PATHS))}
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor, (_, port) = listener.fileno(), listener.getsockname()
        # Both servers import from their directory first. In the root, they would find the source instead of the wheel.
        server = subprocess.Popen(
            command(descriptor), cwd=tmp_path, env=environment, pass_fds=[descriptor], start_new_session=True
        )
    try:
        pages = []
        for _ in range(REQUESTS):
            with browser.open(f"http://127.0.0.1:{port}/", timeout=60) as response:
                pages.append(json.load(response))
        server.terminate()
        assert server.wait(30) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
    assert [(page["hits"], page["visits"]) for page in pages] == [(count, count) for count in range(1, REQUESTS + 1)]
    with gimmal.shared(url):
        assert GimmalCache(url, {}).get("importer") == server.pid
    assert server.pid not in {page["pid"] for page in pages}
