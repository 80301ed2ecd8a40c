"""The nearest limit decides by how much a node can still grow."""

import mmap
from pathlib import Path

import pytest

from gimmal.system.memory import SpareMemory

MB = 1_000_000
MACHINE = {"proc/meminfo": "MemTotal: 2000000 kB\nMemAvailable: 1200000 kB\nHugePages_Total: 0\n"}
PROCESS = {"proc/self/statm": f"0 {800 * MB // mmap.PAGESIZE} 0"}
VERSION_2 = {
    "proc/self/cgroup": "0::/pod/node\n",
    "sys/fs/cgroup/pod/node/memory.max": "max\n",
    "sys/fs/cgroup/pod/memory.max": f"{500 * MB}\n",
    "sys/fs/cgroup/pod/memory.current": f"{490 * MB}\n",
    "sys/fs/cgroup/pod/memory.stat": f"active_file {40 * MB}\ninactive_file {50 * MB}\n",
}
VERSION_1 = {
    "proc/self/cgroup": "3:cpu:/docker/7\n2:memory:/docker/7\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{500 * MB}\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": f"{490 * MB}\n",
    "sys/fs/cgroup/memory/memory.stat": f"total_active_file 0\ntotal_inactive_file {10 * MB}\n",
}


@pytest.mark.parametrize(("files", "spare_mb"), [({}, 1_024), (PROCESS, 100), (VERSION_2, 50), (VERSION_1, -30)])
def test_the_nearest_limit_counts(tmp_path: Path, files: dict[str, str], spare_mb: int) -> None:
    for name, text in (MACHINE | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert round(SpareMemory(500 * MB, tmp_path).spare_bytes() / MB) == spare_mb


def test_a_system_without_these_files_has_no_limit(tmp_path: Path) -> None:
    assert SpareMemory(MB, tmp_path).spare_bytes() > MB * MB


def test_a_limit_of_zero_is_unknown(tmp_path: Path) -> None:
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("MemTotal: 0 kB\nMemAvailable: 0 kB\n")
    assert SpareMemory(None, tmp_path).spare_bytes() > MB * MB
