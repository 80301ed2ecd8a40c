"""Backups beside writers, while nodes join, are drained and restart. Each one that succeeds has all untouched data.

`--tries` is the number of rounds. A round has each of these changes, and backups run all the time.
"""

import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from gimmal import Client
from gimmal.cli import main
from gimmal.errors import OperationTimeout, Unavailable
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S

KEYS = {f"kept:{number}": b"%2000d" % number for number in range(2_000)}
MESSAGES = [b"%10000d" % number for number in range(100)]
"""Both are so large that each partition has several chunks."""

REPLACED_KEYS = 2_000


def replace_keys(db: Client, is_over: threading.Event) -> None:
    """Delete the oldest keys and add others, which moves the untouched keys to other positions in the state."""
    for number in count():
        if is_over.wait(0.01):
            return
        with suppress(OperationTimeout, Unavailable):
            db.delete(f"replaced:{number}")
            db.set(f"replaced:{number + REPLACED_KEYS}", number)
            db.queue("busy").produce(number)


def change_nodes(cluster: LocalCluster, rounds: int) -> None:
    for _ in range(rounds):
        drained, stopped, killed = cluster.names
        cluster.add_node()
        cluster.drain(drained)
        cluster.stop(drained)
        cluster.forget(drained)
        for name, end in ((stopped, cluster.stop), (killed, cluster.kill)):
            cluster.wait_healthy()
            end(name)
            cluster.start(name)
        cluster.wait_healthy()


def check_restore(file: Path, cluster: LocalCluster) -> None:
    assert main(["restore", str(file), "--replace", "--seeds", cluster.seeds]) == 0
    with cluster.connect(timeout=PATIENCE_S) as db:
        assert db.get_many(KEYS) == KEYS
        queue, payloads = db.queue("kept"), []
        while messages := queue.consume_many(len(MESSAGES), timeout=0):
            payloads += [message.payload for message in messages]
        assert payloads == MESSAGES


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_each_backup_that_succeeds_is_restored(
    request: pytest.FixtureRequest, tmp_path: Path, report: Callable[[str], None]
) -> None:
    statuses: dict[Path, int] = {}
    is_over = threading.Event()
    with (
        LocalCluster(3, partitions=8, data_dir=True) as cluster,
        cluster.connect(timeout=PATIENCE_S) as db,
        ThreadPoolExecutor(2) as pool,
    ):
        db.set_many({f"replaced:{number}": number for number in range(REPLACED_KEYS)})
        db.set_many(KEYS)
        db.queue("kept").produce_many(MESSAGES)
        writer = pool.submit(replace_keys, db, is_over)
        changes = pool.submit(change_nodes, cluster, request.config.getoption("--tries"))
        try:
            while not changes.done():
                file, options = tmp_path / str(len(statuses)), [] if len(statuses) % 2 else ["--no-consistent"]
                command = sys.executable, "-m", "gimmal", "backup", str(file), "--seeds", cluster.seeds, *options
                statuses[file] = subprocess.run(command, check=False).returncode
        finally:
            is_over.set()
        changes.result()
        writer.result()
    written = [file for file, status in statuses.items() if status == 0]
    assert sorted(tmp_path.iterdir()) == sorted(written), "a failed backup leaves no file"
    assert len(written) > len(statuses) / 2
    with LocalCluster(1, partitions=4) as other:
        for file in written:
            check_restore(file, other)
    report(f"\n{len(written)} of {len(statuses)} backups have succeeded, and have all untouched keys and messages")
