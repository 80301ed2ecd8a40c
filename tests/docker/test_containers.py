"""No acknowledged write is lost when one of three containers is killed, paused or disconnected under load.

`make test-all` runs these tests if there is a container engine, on an image without compiled modules.
`make faults-docker` adds partitions and random faults, and with `FULL=1` it runs all of `tests/docker`.
"""

import subprocess
import time
from collections.abc import Callable

import pytest

from tests.compiled import listed_modules
from tests.docker.containers import HarshCluster
from tests.docker.images import BUILD_S, Images
from tests.docker.load import under_load
from tests.integration.faults.plan import Kind

KEY = "whose owner it is"
PAUSE_S = 3.0

pytestmark = pytest.mark.timeout(BUILD_S + 120)


def test_no_write_is_lost_when_a_container_is_killed(cluster: HarshCluster, report: Callable[[str], None]) -> None:
    with under_load(cluster, report) as load:
        leader = cluster.leader_of(KEY)
        with load.fault(Kind.KILL, leader):
            cluster.kill(leader)
            load.wait_until_all_is_written()
            assert cluster.leader_of(KEY) != leader
        cluster.start(leader)


@pytest.mark.slow
def test_no_write_is_lost_when_a_container_is_paused(cluster: HarshCluster, report: Callable[[str], None]) -> None:
    with under_load(cluster, report) as load:
        leader = cluster.leader_of(KEY)
        with load.fault(Kind.PAUSE, leader):
            cluster.pause(leader)
            time.sleep(PAUSE_S)
            cluster.resume(leader)


@pytest.mark.slow
def test_no_write_is_lost_when_a_container_is_disconnected(
    cluster: HarshCluster, report: Callable[[str], None]
) -> None:
    with under_load(cluster, report) as load:
        leader = cluster.leader_of(KEY)
        with load.fault(Kind.ISOLATE_ALL, leader):
            cluster.disconnect(leader)
            load.wait_until_all_is_written()
        cluster.reconnect(leader)


@pytest.mark.slow
def test_the_image_has_compiled_modules_and_no_compiler(images: Images) -> None:
    program = (
        "import importlib, pathlib, shutil, sys\n"
        "print(*{pathlib.Path(importlib.import_module(name).__file__).suffix for name in sys.argv[1:]})\n"
        "print(shutil.which('gcc'), shutil.which('mypyc'))\n"
    )
    command = ["docker", "run", "--rm", "--entrypoint", "python3", images.node, "-c", program, *listed_modules()]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert printed.splitlines() == [".so" if images.is_compiled else ".py", "None None"]
