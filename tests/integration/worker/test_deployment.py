"""A deployment, its rollback and a second deployment under load, while a dependency, a job and a node fail.

The new version adds a job, a field, and a parameter with a default, which only some of its calls pass.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.doc_pages import ROOT
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.on_request

MODULE = "tests.integration.worker.versions"
OUTAGE_S = 60


@contextmanager
def machine(version: str, url: str, directory: Path, enqueued: list[str]) -> Iterator[None]:
    """Run a worker and a producer of one version. Both have to stop without an error."""
    command, environment = [sys.executable, "-m", MODULE], {**os.environ, "VERSION": version, "GIMMAL_URL": url}
    with (
        Worker(directory, url, MODULE, VERSION=version) as worker,
        subprocess.Popen(command, cwd=ROOT, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as producer,
    ):
        worker.wait_for("process ready")
        yield
        enqueued += producer.communicate(timeout=PATIENCE_S)[0].decode().split()
        assert producer.returncode == 0, "no enqueue raises"
        assert worker.stop() == 0


@pytest.mark.timeout(900)
def test_each_job_is_applied_once(tmp_path: Path) -> None:
    enqueued = ["hangs"]
    with LocalCluster(nodes=3, partitions=16) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        with ExitStack() as first, ExitStack() as second:

            def deploy(version: str) -> None:
                for slot in (first, second):
                    slot.close()
                    slot.enter_context(machine(version, cluster.seeds, tmp_path, enqueued))
                    time.sleep(5)

            deploy("old")
            (tmp_path / "outage").touch()
            outage_ends_at = time.monotonic() + OUTAGE_S
            db.queue("shop.book").produce({"order": {"id": "hangs"}})
            deploy("new")
            cluster.kill(cluster.leader_of_queue("shop.book"))
            deploy("old")
            time.sleep(max(0.0, outage_ends_at - time.monotonic()))
            (tmp_path / "outage").unlink()
            deploy("new")

        def total(*counts: str) -> int:
            return sum(queue.groups["default"][count] for queue in db.queues() for count in counts)

        with Worker(tmp_path, cluster.seeds, MODULE, VERSION="new"):
            wait_until(lambda: not total("pending", "delayed", "in_progress"), "the queues are empty", 400)
        print(f"{len(enqueued)} jobs, {total('redelivered')} redeliveries")
        assert total("dead_letter") == 0
        assert db.get("hangs") > 1
        retries = {queue.name: queue.settings["max_attempts"] for queue in db.queues()}
        assert retries == {"shop.book": 25, "shop.notify": 20}
        expected = {f"applied:{order}": 1 for order in enqueued}
        assert db.get_many(list(expected)) == expected
        gifts = {f"wrapped:{order}": 1 for order in enqueued if order.endswith("-gift")}
        assert gifts
        assert db.get_many(list(gifts)) == gifts, "no old worker has ignored the new argument"
