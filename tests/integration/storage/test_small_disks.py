"""Clients overwrite the same keys as fast as they can, and no node fills its small disk with its old log.

The disks are in memory, in a mount namespace. So each test runs this file as a script in such a namespace.
"""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

DISK_MIB, DATA_MIB = 100, 20
WRITERS = 48
"""So many that the uncommitted entries of a follower exceed the reserve of its disk."""


@pytest.mark.skipif(not shutil.which("unshare"), reason="needs the namespaces of Linux")
@pytest.mark.parametrize(("nodes", "small"), [(1, "n1"), (3, "n1 n2 n3"), (3, "n3")])
def test_no_disk_is_filled(nodes, small, tmp_path):
    command = [sys.executable, "-m", __name__, str(tmp_path), str(nodes), *small.split()]
    subprocess.run(["unshare", "--map-root-user", "--mount", *command], check=True)


def overwrite(directory, nodes, small):
    for name in small:
        (directory / name).mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", directory / name], check=True)
    value = os.urandom(2**20)
    with LocalCluster(nodes, data_dir=directory) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        with ThreadPoolExecutor(WRITERS) as pool:
            assert all(pool.map(lambda number: db.set(f"key:{number % DATA_MIB}", value), range(3 * DISK_MIB)))
        wait_until(lambda: nodes == 1 or has_all_in_sync(cluster), "all replicas are in sync")
        assert cluster.compare_replicas(PATIENCE_S).is_good
        for name in small:
            assert ask_status(cluster.addresses[name], PATIENCE_S)["disk_rewrites"] > 0
            assert "disk full" not in cluster.logs(name)
            assert "new data is refused" not in cluster.logs(name)


if __name__ == "__main__":
    overwrite(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
