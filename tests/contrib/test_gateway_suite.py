"""The gateway passes the tests of redis-py for the commands in its scope."""

from collections.abc import Callable
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import run_suite
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.sources import source_of

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(900)]

FILES = [f"tests/test_{name}.py" for name in ("commands", "encoding", "lock", "pipeline", "pubsub", "scripting")]


@pytest.mark.parametrize("protocol", [2, 3])
def test_the_suite_of_redis_py_passes(protocol: int, tmp_path: Path, report: Callable[[str], None]) -> None:
    with LocalCluster(nodes=3, partitions=16) as cluster, gateway(cluster.seeds) as port:
        url = f"redis://127.0.0.1:{port}/0"
        plugins = "-p", "tests.conftest", "-p", "redis_selection"
        options = f"--redis-url={url}", f"--redis-mod-url={url}", f"--protocol={protocol}"
        counts = run_suite([*plugins, *options, *FILES], source_of("redis"), url, tmp_path)
    report(f"redis-py with RESP{protocol}: {dict(+counts)}")
    assert counts["passed"] >= 370
