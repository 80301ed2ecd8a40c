"""Measures by how much a node's process can still grow, so that it can give up a backup before the system kills it."""

import mmap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_MIB: Final = 1024 * 1024
_UNLIMITED_BYTES: Final = 1 << 60
_PROCESS_BYTES_MIN: Final = 256 * _MIB
_RESERVE_BYTES_MAX: Final = 256 * _MIB


class SpareMemory:
    """Compares the memory in use with three limits. On macOS, it knows none of them.

    These are the machine, each control group of the process, and what `docs/how-to/memory.md#choose-the-size` asks
    operators to provide for a `max_memory`. Tests pass another `root` of the file system.
    """

    def __init__(self, max_memory_bytes: int | None, root: Path = Path("/")) -> None:
        self._max_memory_bytes = max_memory_bytes
        self._root = root

    def spare_bytes(self) -> int:
        """Return the distance to the nearest limit, less a reserve of a tenth of that limit. It may be negative."""
        spare_bytes = _UNLIMITED_BYTES
        for source in (self._machine, self._control_groups, self._process):
            for limit_bytes, used_bytes in _readable(source()):
                reserve_bytes = min(limit_bytes // 10, _RESERVE_BYTES_MAX)
                spare_bytes = min(spare_bytes, limit_bytes - reserve_bytes - used_bytes)
        return spare_bytes

    def knows_machine(self) -> bool:
        """Return whether the system tells how much of the machine's memory is in use."""
        return any(_readable(self._machine()))

    def _machine(self) -> Iterator[tuple[int, int]]:
        kib = _figures(self._root / "proc/meminfo")
        yield 1024 * kib["MemTotal:"], 1024 * (kib["MemTotal:"] - kib["MemAvailable:"])

    def _process(self) -> Iterator[tuple[int, int]]:
        if self._max_memory_bytes is not None:
            _, resident_pages, *_ = (self._root / "proc/self/statm").read_text().split()
            yield max(2 * self._max_memory_bytes, _PROCESS_BYTES_MIN), int(resident_pages) * mmap.PAGESIZE

    def _control_groups(self) -> Iterator[tuple[int, int]]:
        for line in (self._root / "proc/self/cgroup").read_text().splitlines():
            _, controller, path = line.split(":", 2)
            if controller in ("", "memory"):  # versions 2 and 1
                group = Path(path.lstrip("/"))
                for each in (group, *group.parents):
                    with suppress(FileNotFoundError):  # a container sees only its own group, at the top
                        yield from _control_group(self._root / "sys/fs/cgroup" / controller / each, controller)


def _readable(limits: Iterator[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the limits and their use as far as the system reports them. A sandbox may report a limit of zero."""
    with suppress(OSError, ValueError, LookupError):
        yield from ((limit_bytes, used_bytes) for limit_bytes, used_bytes in limits if limit_bytes)


def _control_group(folder: Path, controller: str) -> Iterator[tuple[int, int]]:
    """Yield the limit of a group, if it has one, and its use without the cached files that the system can drop."""
    limit, usage, prefix = ("limit_in_bytes", "usage_in_bytes", "total_") if controller else ("max", "current", "")
    text = (folder / f"memory.{limit}").read_text().strip()
    if text != "max" and int(text) < _UNLIMITED_BYTES:
        figures = _figures(folder / "memory.stat")
        cached_bytes = figures[f"{prefix}active_file"] + figures[f"{prefix}inactive_file"]
        yield int(text), int((folder / f"memory.{usage}").read_text()) - cached_bytes


def _figures(file: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, file.read_text().splitlines())}
