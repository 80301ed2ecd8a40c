"""Nodes with wrong wall clocks: durations do not depend on the leader, and the status shows the offset."""

from pathlib import Path

import pytest

from gimmal.client.admin.requests import ask_status
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

AHEAD_S = 600
WRONG_CLOCK = f"""
import time

real = time.time_ns
time.time_ns = lambda: real() + {AHEAD_S} * 10**9
"""


@pytest.mark.slow
def test_a_node_that_comes_back_ten_minutes_ahead_expires_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(WRONG_CLOCK, encoding="utf-8")
    keys = {f"key{number}": number for number in range(200)}
    with LocalCluster(nodes=3, partitions=16) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        db.set_many(keys, ttl=300)
        queue = db.queue("later")
        queue.produce("reminder", delay=300)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
        for name in ("n3", "n2"):  # then most wall clocks are wrong, and all leaders may have such a clock
            cluster.kill(name)
            cluster.restart(name)
            cluster.wait_healthy()
            offset_ms = int(ask_status(cluster.addresses[name], PATIENCE_S)["clock_offset_ms"])
            assert abs(offset_ms - AHEAD_S * 1000) < 30_000
            assert "ahead of the time of the cluster" in cluster.logs(name)
        cluster.kill("n1")
        wait_until(lambda: "n1" not in {cluster.leader_of(key) for key in keys}, "the others lead everything")
        assert db.get_many(keys) == keys
        assert all(200 < db.ttl(key) <= 303 for key in keys)
        assert queue.consume("me", timeout=0) is None
