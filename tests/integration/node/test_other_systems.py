"""Nodes and clients with the alternatives of `gimmal.system.calls`, as on macOS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from gimmal.system import calls
from gimmal.testing import LocalCluster

assert not calls.IS_LINUX
values = {f"key{number}": bytes(100_000) for number in range(100)}  # nodes grow, and check their connections
with LocalCluster(nodes=3, partitions=16, data_dir=True, auth=True) as cluster, cluster.connect(timeout=60) as db:
    db.set_many(values)
    with db.subscribe("news") as news:
        db.publish("news", bytes(2_000_000))
        assert len(news.get(timeout=60).payload) == 2_000_000
    jobs = db.queue("jobs")
    jobs.produce("job")
    cluster.pause(cluster.leader_of("count"))
    assert db.incr("count") == 1
    cluster.kill(*cluster.names)
    for name in cluster.names:
        cluster.start(name)
    cluster.wait_healthy()
    assert db.get_many(values) == values
    assert db.incr("count") == 2
    assert jobs.consume(timeout=60).payload == "job"
    for name in cluster.names:
        assert "Traceback" not in cluster.logs(name), cluster.logs(name)
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="all tests use the alternatives here")
def test_three_nodes_keep_their_data_without_the_calls_of_linux() -> None:
    folders = Path(__file__).parent.parent / "other_system", os.environ.get("PYTHONPATH", "")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, filter(None, folders)))}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
