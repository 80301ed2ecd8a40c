"""A backup through a slow pipe is one instant, and no call of the application fails meanwhile.

With `--full`, the cluster has a million keys and 200,000 messages, and the command and a leader also get faults.
"""

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count, cycle
from pathlib import Path

import pytest

import gimmal
from gimmal.backup.restore import check_backup
from gimmal.cli import main
from gimmal.store.backups import PAUSE_S
from gimmal.system.calls import wait_until_stopped
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

BATCH = 5_000
PIPE_BYTES_PER_S = 5_000_000
CHAINS = [[f"chain:{chain}:{link}" for link in range(16)] for chain in range(3)]
ACCOUNTS = [f"account:{number}" for number in range(4)]

STOPS_IN_THE_PAUSE = """
import signal, sys
from gimmal.cli import main
from gimmal.backup import instant

def stop(commands, original=instant._during_pause):
    if commands[0][0] == instant.RESUME_WRITES:
        signal.raise_signal(signal.SIGSTOP)
    return original(commands)

instant._during_pause = stop
main(sys.argv[1:])
"""


@pytest.fixture(scope="module")
def is_full(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--full"))


@pytest.fixture(scope="module")
def cluster(is_full: bool) -> Iterator[LocalCluster]:
    with LocalCluster(3, partitions=64 if is_full else 8) as cluster:
        with cluster.connect(timeout=PATIENCE_S) as db:
            for start in range(0, 1_000_000 if is_full else BATCH, BATCH):
                db.set_many({f"key:{number}": bytes(50) for number in range(start, start + BATCH)})
                db.queue("backlog").produce_many([bytes(50)] * (BATCH // 5))
        yield cluster


@contextmanager
def writing(db: gimmal.Client) -> Iterator[list[float]]:
    """Increment the keys of each chain in turn, and all accounts at once. Yield the durations of the calls."""
    durations_s: list[float] = []
    is_over = threading.Event()

    def repeat(chain: list[str]) -> None:
        for key in cycle(chain):
            began_s = time.monotonic()
            if chain is ACCOUNTS:
                with db.transaction() as tx:
                    for account in ACCOUNTS:
                        tx.incr(account)
            else:
                db.incr(key)
            durations_s.append(time.monotonic() - began_s)
            if is_over.wait(0.01):
                return

    with db, ThreadPoolExecutor(len(CHAINS) + 1) as pool:
        db.set_many({key: 0 for chain in [*CHAINS, ACCOUNTS] for key in chain})
        writers = [pool.submit(repeat, chain) for chain in [*CHAINS, ACCOUNTS]]
        try:
            yield durations_s
        finally:
            is_over.set()
        for writer in writers:
            writer.result()


def pipe_backup(cluster: LocalCluster, file: Path, during_stream: Callable[[], object] = lambda: None) -> int:
    """Run the command with a slow reader, and return its exit status."""
    command = sys.executable, "-m", "gimmal", "backup", "-", "--seeds", cluster.seeds
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process, file.open("wb") as output:
        assert process.stdout is not None
        blocks = count()
        while data := process.stdout.read(65_536):
            output.write(data)
            time.sleep(len(data) / PIPE_BYTES_PER_S)
            if next(blocks) == 1:
                during_stream()
    return process.returncode


def check_restore(file: Path, source: LocalCluster) -> None:
    with LocalCluster(1, partitions=8) as other, other.connect(timeout=PATIENCE_S) as db:
        assert main(["restore", str(file), "--seeds", other.seeds]) == 0
        for chain in CHAINS:
            values = [db.get(key) for key in chain]
            assert values == sorted(values, reverse=True)
            assert values[0] - values[-1] <= 1
        assert len({db.get(account) for account in ACCOUNTS}) == 1
        with source.connect(timeout=PATIENCE_S) as original:
            assert db.count("key:") == original.count("key:") == 5 * db.queue("backlog").stats()["pending"]


def peaks_mib(cluster: LocalCluster) -> list[int]:
    texts = [Path(f"/proc/{pid}/status").read_text() for pid in cluster.pids.values()]
    return [int(text.split("VmHWM:")[1].split()[0]) // 1024 for text in texts]


def test_the_writes_are_in_order(
    cluster: LocalCluster, is_full: bool, tmp_path: Path, report: Callable[[str], None]
) -> None:
    file, before_mib = tmp_path / "backup", peaks_mib(cluster) if is_full else []
    with writing(cluster.connect(timeout=5.0 if is_full else PATIENCE_S)) as durations_s:
        assert pipe_backup(cluster, file) == 0
    if is_full:
        report(f"\n{file.stat().st_size:,} bytes; the longest of {len(durations_s):,} writes: {max(durations_s):.2f} s")
        report(f"peak memory of the nodes: {before_mib} MiB before, and {peaks_mib(cluster)} MiB after")
    else:
        assert check_backup(file).is_one_instant
    check_restore(file, cluster)


@pytest.mark.on_request
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_the_pause_ends_without_the_command(
    cluster: LocalCluster, fault: signal.Signals, tmp_path: Path, report: Callable[[str], None]
) -> None:
    file, command = tmp_path / "backup", (sys.executable, "-c", STOPS_IN_THE_PAUSE, "backup", "-", "--seeds")
    with (
        writing(cluster.connect(timeout=5.0)) as durations_s,
        file.open("wb") as output,
        subprocess.Popen([*command, cluster.seeds], stdout=output) as process,
    ):
        wait_until_stopped(process.pid)
        process.send_signal(fault)
        time.sleep(2 * PAUSE_S)
        process.kill()
    report(f"\n{fault.name} during the pause; the longest write: {max(durations_s):.2f} s")
    assert main(["restore", str(file), "--replace", "--seeds", cluster.seeds]) == 1


@pytest.mark.on_request
def test_it_begins_again_after_a_failover(cluster: LocalCluster, tmp_path: Path, report: Callable[[str], None]) -> None:
    with writing(cluster.connect(timeout=5.0)) as durations_s:
        assert pipe_backup(cluster, tmp_path / "backup", lambda: cluster.kill("n2")) == 0
    report(f"\na leader is killed during the stream; the longest write: {max(durations_s):.2f} s")
    check_restore(tmp_path / "backup", cluster)


@pytest.mark.on_request
def test_it_has_room_even_if_all_data_is_overwritten_meanwhile(tmp_path: Path, report: Callable[[str], None]) -> None:
    with LocalCluster(1, max_memory="128mb") as small, small.connect(timeout=5.0) as db:

        def overwrite() -> None:
            for number in range(1_200):
                db.set(f"key:{number}", bytes(100_000))

        overwrite()
        assert pipe_backup(small, tmp_path / "backup", overwrite) == 0
        report(f"\nall data is overwritten during the stream; peak memory: {peaks_mib(small)} of 384 MiB")
        assert max(peaks_mib(small)) < 3 * 128
        assert main(["restore", str(tmp_path / "backup"), "--replace", "--seeds", small.seeds]) == 0
