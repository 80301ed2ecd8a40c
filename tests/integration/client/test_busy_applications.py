"""Applications with many threads survive restarts of their nodes. A race between threads crashes only the wheel."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.integration.local.stores import node_processes, serving_node
from tests.integration.waiting import state_of, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

THREADS = 8

APPLICATION = """
import contextlib, faulthandler, itertools, os, pathlib, sys, threading, time
import gimmal

faulthandler.enable()
url, folder, threads = sys.argv[1:]
db = gimmal.connect(url, timeout=30)
jobs = db.queue("jobs")
db.set("constant", 1)

@db.cached(ttl=1, name="square")
def square(number):
    return number * number

def read(number):
    assert db.get("constant") == db.get("constant", max_age=0.01) == 1

def write(number):
    db.set(f"key{number}", number)

def consume(number):
    jobs.produce(number)
    if message := jobs.consume(timeout=0.1):
        jobs.ack(message)

def use_cache(number):
    assert square(number) == number * number

def repeat(index):
    for number in itertools.cycle(range(20)):
        with contextlib.suppress(gimmal.NoRoute, gimmal.OperationTimeout, gimmal.StaleLease):
            (read, write, consume, use_cache)[index % 4](number)
            pathlib.Path(folder, f"{os.getpid()}-{index}").touch()
        time.sleep(0.001)

os.fork()
os.write(1, b"%d\\n" % os.getpid())
for index in range(int(threads)):
    threading.Thread(target=repeat, args=[index]).start()
sys.stdin.read()  # until the test ends, even if it is killed
os._exit(0)
"""


@contextmanager
def two_applications(url: str, folder: Path) -> Iterator[Callable[[], None]]:
    """Run an application and its forked child. Yield a function that waits for a success of each of their threads."""

    def all_work() -> bool:
        assert all(map(state_of, pids)), f"an application has crashed; the parent's status is {process.poll()}"
        return len(list(folder.iterdir())) == 2 * THREADS

    def wait_for_work() -> None:
        for sign in list(folder.iterdir()):
            sign.unlink()
        wait_until(all_work, "each thread has completed a call", 90)

    folder.mkdir()
    command = [sys.executable, "-c", APPLICATION, url, str(folder), str(THREADS)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        pids = [int(process.stdout.readline()) for _ in range(2)]
        wait_for_work()
        yield wait_for_work


def test_restarts_of_the_node_of_a_local_store(tmp_path: Path, full: bool) -> None:
    store = tmp_path / "store"
    with two_applications(f"gimmal://{store}", tmp_path / "signs") as wait_for_work:
        pid = serving_node(store)
        for number in range(100 if full else 4):
            os.kill(pid, signal.SIGKILL if number % 2 else signal.SIGTERM)
            pid = serving_node(store, other_than=pid)
            wait_for_work()
    wait_until(lambda: not node_processes(store), "the node has exited")


def test_restarts_of_the_nodes_of_a_cluster(tmp_path: Path, full: bool) -> None:
    with (
        LocalCluster(data_dir=True, partitions=16) as cluster,
        two_applications(cluster.seeds, tmp_path / "signs") as wait_for_work,
    ):
        for number in range(20 if full else 2):
            name = cluster.names[number % 3]
            (cluster.kill if number % 2 else cluster.stop)(name)
            cluster.start(name)
            cluster.wait_healthy()
            wait_for_work()
