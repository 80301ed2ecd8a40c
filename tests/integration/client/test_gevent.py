"""The blocking client in a process that gevent has patched, where threads are greenlets."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster

pytestmark = pytest.mark.slow

_PATCHING_APP = """
from gevent import monkey
monkey.patch_all()
import gimmal
app = gimmal.App("patched")
app.job(lambda: None, name="job")
"""

_READER_WITH_REAL_THREADS = """
from gevent import monkey
monkey.patch_all(thread=False)
import sys, gimmal
from tests.integration.waiting import wait_until

with gimmal.connect(sys.argv[1]) as db:
    reads = db._network_client.direct_reads
    wait_until(lambda: db.get("missing") or reads.answered > 100, "reads are direct", every_s=0.001)
"""

_LOCK_AFTER_A_LATE_PATCH = """
import sys
from gimmal import Client, connect
from tests.integration.waiting import wait_until
from gevent import monkey
monkey.patch_all()

with connect(sys.argv[1]) as db, db.lock("late patch", lease=9, renew=True):
    assert db.expire("lock:late patch", 600)
    wait_until(lambda: db.ttl("lock:late patch") <= 9, "the lease is renewed")
"""

_CHANNELS_AFTER_A_LATE_PATCH = """
import sys
from gimmal import Client, connect
from tests.integration.waiting import wait_until
from gevent import monkey
monkey.patch_all()

seen = []
with connect(sys.argv[1], timeout=30) as db, db.subscribe("late", seen.append), db.subscribe("late") as news:
    db.publish("late", 1)
    assert news.get(timeout=30).payload == 1
    wait_until(lambda: seen == [1], "the callback has run")
"""
_ROOT = Path(__file__).parents[3]


def test_keys_queues_and_channels_leave_no_running_event_loop(gimmal_cluster: LocalCluster) -> None:
    application = Path(__file__).with_name("gevent_application.py")
    subprocess.run([sys.executable, "-m", "gevent.monkey", application, gimmal_cluster.seeds], check=True)


@pytest.mark.parametrize("script", [_LOCK_AFTER_A_LATE_PATCH, _CHANNELS_AFTER_A_LATE_PATCH], ids=["lock", "channels"])
def test_background_work_runs_if_gimmal_was_imported_before_the_patch(
    gimmal_cluster: LocalCluster, script: str
) -> None:
    """That is the order with `gunicorn --preload`."""
    command = sys.executable, "-c", script, gimmal_cluster.seeds
    subprocess.run(command, env=os.environ | {"PYTHONPATH": _path_with_tests()}, check=True, timeout=60)


def test_nothing_under_the_lock_of_a_client_switches_greenlets() -> None:
    command = sys.executable, "-m", "gevent.monkey", Path(__file__).with_name("gevent_switches.py")
    subprocess.run(command, env=os.environ | {"PYTHONPATH": _path_with_tests()}, check=True)


def test_reads_are_direct_if_threads_are_not_patched(gimmal_cluster: LocalCluster) -> None:
    command = sys.executable, "-P", "-c", _READER_WITH_REAL_THREADS, gimmal_cluster.seeds
    subprocess.run(command, env=os.environ | {"PYTHONPATH": _path_with_tests()}, check=True)


def _path_with_tests() -> str:
    return os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(_ROOT)]))


def test_a_worker_refuses_an_application_that_patches_its_threads(gimmal_cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "patched.py").write_text(_PATCHING_APP)
    command = sys.executable, "-m", "gimmal", "worker", "patched", "--processes=1"
    environment = os.environ | {"GIMMAL_URL": gimmal_cluster.seeds}
    worker = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert worker.returncode
    assert "needs real threads" in worker.stderr
