"""Clients in processes with few descriptors left."""

import subprocess
import sys

import pytest

from gimmal.testing import LocalCluster

PROGRAM = """
import os, resource, sys
import gimmal
from gimmal.errors import GimmalError, OperationTimeout

OPEN = len(os.listdir("/proc/self/fd")) - 1
SOFT, HARD = resource.getrlimit(resource.RLIMIT_NOFILE)
failures = 0


def attempt(spare, use):
    global failures
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) - 1 + spare, HARD))
    try:
        return use()
    except GimmalError as error:
        failures += 1
        assert not isinstance(error, gimmal.ClientClosed), error
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (SOFT, HARD))


assert attempt(0, lambda: gimmal.connect) is None, "the client cannot be loaded"
gimmal.connect(sys.argv[1]).close()
for spare in range(0, 16):
    client = attempt(spare, lambda: gimmal.connect(sys.argv[1], timeout=0.3))
    if client is not None:
        client.close()
    with gimmal.connect(sys.argv[1]) as db:
        queue = db.queue("tasks")
        queue.produce(spare)
        attempt(spare, lambda: queue.consume(timeout=0.1))
        attempt(spare, lambda: db.subscribe("news", timeout=0.3))
        assert db.set("key", spare), "the client works again"
        # The node may not have heard yet that an earlier subscription has ended, so each one has its own channel.
        with db.subscribe(f"news.{spare}") as news:
            assert db.publish(f"news.{spare}", spare) == 1
            assert news.get(5).payload == spare
print(failures)
"""


@pytest.mark.slow
def test_a_lack_of_descriptors_is_an_error_and_never_ends_the_process() -> None:
    with LocalCluster(nodes=1, partitions=16) as cluster:
        command = [sys.executable, "-W", "error", "-c", PROGRAM, cluster.seeds]
        program = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        # A connection that is opened in the background has no caller, so its error is logged.
        unexpected = [line for line in program.stderr.splitlines() if not line.endswith("Too many open files")]
        assert (program.returncode, unexpected) == (0, [])
        assert int(program.stdout) >= 5
