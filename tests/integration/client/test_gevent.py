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


def test_keys_queues_and_channels_leave_no_running_event_loop(gimmal_cluster: LocalCluster) -> None:
    application = Path(__file__).with_name("gevent_application.py")
    subprocess.run([sys.executable, "-m", "gevent.monkey", application, gimmal_cluster.seeds], check=True)


def test_a_worker_refuses_an_application_that_patches_its_threads(gimmal_cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "patched.py").write_text(_PATCHING_APP)
    command = sys.executable, "-m", "gimmal", "worker", "patched", "--processes=1"
    environment = os.environ | {"GIMMAL_URL": gimmal_cluster.seeds}
    worker = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert worker.returncode
    assert "needs real threads" in worker.stderr
