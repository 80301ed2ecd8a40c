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
LARGE_CONTAINER = VERSION_2 | {"sys/fs/cgroup/pod/memory.max": f"{1_500 * MB}\n"}
ZEROS = {"proc/meminfo": "MemTotal: 0 kB\nMemAvailable: 0 kB\n", "proc/self/statm": "0 0 0"}


def memory_with(root: Path, files: dict[str, str], max_memory_bytes: int | None = 300 * MB) -> SpareMemory:
    for name, text in (MACHINE | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return SpareMemory(max_memory_bytes, root)


@pytest.mark.parametrize(("files", "spare_mb"), [({}, 1_024), (PROCESS, 10), (VERSION_2, 50), (VERSION_1, -30)])
def test_the_nearest_limit_counts(tmp_path: Path, files: dict[str, str], spare_mb: int) -> None:
    assert round(memory_with(tmp_path, files).spare_bytes() / MB) == spare_mb


def test_a_node_may_use_all_of_a_container_that_is_larger_than_it_needs(tmp_path: Path) -> None:
    assert round(memory_with(tmp_path, PROCESS | LARGE_CONTAINER).spare_bytes() / MB) == 950


@pytest.mark.parametrize(
    ("files", "max_memory_bytes", "kind", "limit_mb"),
    [
        ({}, None, "machine", 2_048),
        ({}, 1_000 * MB, "machine", 2_048),
        ({}, 300 * MB, "assumed", 900),
        (VERSION_1, 300 * MB, "container", 500),
        (LARGE_CONTAINER, 300 * MB, "container", 1_500),
        (VERSION_2 | {"sys/fs/cgroup/pod/memory.max": "0\n"}, 300 * MB, "assumed", 900),
    ],
)
def test_the_status_has_the_process_and_its_lowest_limit(
    tmp_path: Path, files: dict[str, str], max_memory_bytes: int | None, kind: str, limit_mb: int
) -> None:
    assert memory_with(tmp_path, PROCESS | files, max_memory_bytes).status() == {
        "resident_bytes": 800 * MB // mmap.PAGESIZE * mmap.PAGESIZE,
        "process_limit_bytes": limit_mb * MB,
        "process_limit_kind": kind,
    }


def test_the_status_omits_what_the_system_does_not_report(tmp_path: Path) -> None:
    assert SpareMemory(MB, tmp_path).status() == {}
    assert memory_with(tmp_path, ZEROS).status() == {}
    assert memory_with(tmp_path, dict.fromkeys(ZEROS, "")).status() == {}


def test_a_system_without_these_files_has_no_limit(tmp_path: Path) -> None:
    assert SpareMemory(MB, tmp_path).spare_bytes() > MB * MB


def test_a_limit_of_zero_is_unknown(tmp_path: Path) -> None:
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("MemTotal: 0 kB\nMemAvailable: 0 kB\n")
    assert SpareMemory(None, tmp_path).spare_bytes() > MB * MB
