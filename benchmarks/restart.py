"""Measures a restart at the best and at the worst moment, and what the log writes for each job.

One node has many keys. It is killed just after a rewrite of its log, and again in the middle of the next one, when it
has the longest history. In between, jobs come one at a time, which is the history that is slowest to replay per byte.
"""

import argparse
import signal
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import gimmal
from benchmarks.processes import cpu_seconds, wait_until
from gimmal.testing import LocalCluster

TIMEOUT_S = 60.0
_VALUE = bytes(100)
_BATCH = 5_000
_MB = 1_000_000
_JOB_BYTES_MAX = 4_000
"""If the log grows by more than this during one job, the node is rewriting it."""


def log_bytes(home: Path) -> int:
    """Return the size of the log."""
    while True:
        with suppress(FileNotFoundError):  # a rewrite has just deleted a segment
            return sum(segment.stat().st_size for segment in home.glob("*/log/*"))


def fill(db: gimmal.Client, home: Path, keys: int) -> None:
    """Write the keys, and return when a rewrite has left nothing else in the log."""
    for first in range(0, keys, _BATCH):
        db.set_many({f"key:{number:012d}": _VALUE for number in range(first, min(keys, first + _BATCH))})
    filled_bytes = log_bytes(home)
    # A rewrite needs a log of twice the data in memory, where these keys take 2.3 times as much as in the log.
    ballast = [f"ballast:{number}" for number in range(5 * filled_bytes // _MB + 20)]
    for key in ballast:
        db.set(key, bytes(_MB))
    db.delete_many(ballast)
    wait_until(lambda: log_bytes(home) < 1.5 * filled_bytes, "the log is rewritten", TIMEOUT_S)


def run_jobs(db: gimmal.Client, home: Path) -> tuple[int, int]:
    """Run jobs until half of the next rewrite is written. Return their number, and the bytes of their entries."""
    queue = db.queue("jobs")
    size_bytes = copy_bytes = log_bytes(home)
    jobs = entry_bytes = 0
    while size_bytes - entry_bytes < 1.5 * copy_bytes:
        queue.produce(_VALUE)
        queue.ack_many(queue.consume_many(1))
        jobs += 1
        before_bytes, size_bytes = size_bytes, log_bytes(home)
        if size_bytes < before_bytes:
            sys.exit("the rewrite was over before the node could be killed: use more keys")
        if size_bytes - before_bytes <= _JOB_BYTES_MAX:
            entry_bytes += size_bytes - before_bytes
        if not jobs % 10_000:
            print(f"{jobs:,} jobs, log of {size_bytes / _MB:.1f} MB", file=sys.stderr)
    return jobs, entry_bytes


def restart_cpu_s(cluster: LocalCluster, db: gimmal.Client) -> float:
    """Kill the node, and return the CPU time of its next process until it has accepted a write."""
    cluster.kill("n1")
    cluster.start("n1")
    db.set("started", 1)
    return cpu_seconds(cluster.pids["n1"])


def main() -> None:
    """Measure, and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.restart", description=__doc__)
    parser.add_argument("--keys", type=int, default=200_000, help="keys with values of 100 bytes (%(default)s)")
    keys = parser.parse_args().keys
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the node as after Ctrl-C
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        LocalCluster(1, data_dir=directory, fsync="interval", network_faults=False) as cluster,
        cluster.connect(timeout=TIMEOUT_S) as db,
    ):
        home = Path(directory)
        fill(db, home, keys)
        best_s, copy_bytes = restart_cpu_s(cluster, db), log_bytes(home)
        print(f"restart just after a rewrite of {copy_bytes / _MB:.1f} MB: {best_s:.2f} s of CPU time", flush=True)
        started = time.monotonic()
        jobs, entry_bytes = run_jobs(db, home)
        print(f"next rewrite: after {jobs:,} jobs, at {jobs / (time.monotonic() - started):,.0f}/s")
        print(f"bytes written per job: {entry_bytes / jobs:,.0f} for entries, {copy_bytes / jobs:,.0f} for rewrites")
        worst_s = restart_cpu_s(cluster, db)
        print(f"restart during that rewrite: {worst_s:.2f} s of CPU time, {worst_s / best_s:.1f} times as much")
        if (found := db.count("key:")) != keys:
            sys.exit(f"the node has {found:,} of {keys:,} keys")


if __name__ == "__main__":
    main()
