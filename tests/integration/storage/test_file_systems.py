"""A node on a real file system that another program fills. They differ in when a write needs space, and a cut frees it.

Each disk is an image, in a mount namespace that takes the mount with it when a test is killed. So each test runs this
file as a script in such a namespace.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gimmal import GimmalError
from gimmal.node.storage.files import PART_BYTES, RESERVE_BYTES, DiskReserve, LogFiles
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PACKAGES = {"ext4": "e2fsprogs", "xfs": "xfsprogs", "btrfs": "btrfs-progs"}
IMAGE_MIB = {"ext4": 64, "xfs": 300, "btrfs": 160}
"""XFS and btrfs refuse a much smaller disk."""
IN_NAMESPACE = "unshare", "--mount"


@pytest.mark.parametrize("kind", PACKAGES)
def test_a_node_starts_on_a_full_disk_and_writes_when_space_returns(kind, tmp_path):
    run_on(kind, restart_when_full, tmp_path)


@pytest.mark.parametrize("kind", PACKAGES)
def test_a_part_of_a_reserve_frees_its_space(kind, tmp_path):
    run_on(kind, cut_reserve, tmp_path)


def test_subvolumes_are_one_disk(tmp_path):
    run_on("btrfs", compare_subvolumes, tmp_path)


def run_on(kind, scenario, folder):
    if sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("unshare"):
        pytest.skip("needs root on Linux")
    if not (mkfs := shutil.which(f"mkfs.{kind}", path=f"{os.environ['PATH']}:/usr/sbin")):
        pytest.skip(f"needs: apt-get install {PACKAGES[kind]}")
    image, disk = folder / "image", folder / "disk"
    disk.mkdir()
    try:
        with image.open("wb") as file:
            file.truncate(IMAGE_MIB[kind] * 2**20)
        subprocess.run([mkfs, "-q", image], check=True, stdout=subprocess.DEVNULL)
        trial = subprocess.run([*IN_NAMESPACE, *mount(image, disk)], capture_output=True, text=True, check=False)
        if trial.returncode:
            pytest.skip(f"needs a loop device, and a kernel with {kind}: {trial.stderr.strip()}")
        subprocess.run([*IN_NAMESPACE, sys.executable, "-m", __name__, scenario.__name__, image, disk], check=True)
    finally:
        image.unlink()


def mount(image, disk):
    return ["mount", "-o", "loop", image, disk]


def fill(disk):
    for _ in range(3):  # a file system may free some space later
        with open(disk / "filler", "ab", buffering=0) as file:
            for size_bytes in (2**22, 2**16, 2**12):
                block = os.urandom(size_bytes)
                with contextlib.suppress(OSError):
                    while True:
                        file.write(block)
                with contextlib.suppress(OSError):
                    os.fsync(file.fileno())
        free_bytes(disk)


def free_bytes(disk):
    subprocess.run(["sync", "--file-system", disk], check=False)
    return shutil.disk_usage(disk).free


def restart_when_full(disk):
    def succeeds(call):
        assert cluster.exit_status("n1") is None, cluster.logs("n1")
        with contextlib.suppress(GimmalError), cluster.connect(timeout=2) as db:
            return call(db)

    with LocalCluster(1, partitions=4, data_dir=disk) as cluster:
        for number, end in enumerate((cluster.stop, cluster.kill), 1):
            wait_until(lambda: succeeds(lambda db: db.set("order", number)), "it writes", PATIENCE_S)  # noqa: B023
            end("n1")
            fill(disk)
            cluster.start("n1")
            wait_until(lambda: succeeds(lambda db: db.get("order") == number), "it serves", PATIENCE_S)  # noqa: B023
            assert (disk / "n1/reserve").stat().st_size >= RESERVE_BYTES // 2
            (disk / "filler").unlink()
            assert free_bytes(disk) > 8 * RESERVE_BYTES  # without its sync, btrfs frees the space up to 30 s later
        wait_until(lambda: succeeds(lambda db: db.set("large", bytes(2**20))), "it writes", PATIENCE_S)


def cut_reserve(disk):
    with contextlib.closing(DiskReserve(disk / "reserve", user="the test", consequence="it fails")) as reserve:
        before_bytes = free_bytes(disk)
        reserve.free(16 * PART_BYTES)
        assert free_bytes(disk) - before_bytes >= 15 * PART_BYTES


def compare_subvolumes(disk):
    for name in ("n1", "n2"):
        subprocess.run(["btrfs", "subvolume", "create", disk / name], check=True, stdout=subprocess.DEVNULL)
    first, second, other = (LogFiles(path).disk_id() for path in (disk / "n1", disk / "n2", disk.parent))
    assert first == second != other


if __name__ == "__main__":
    subprocess.run(mount(*sys.argv[2:]), check=True)
    try:
        globals()[sys.argv[1]](Path(sys.argv[3]))
    finally:
        subprocess.run(["umount", sys.argv[3]], check=False)
