"""Measures the memory of a node's process against its limits, which `max_memory` knows nothing about.

A node uses these figures to give up a backup before the system kills it, and reports them in its status.
"""

import mmap
from collections.abc import Iterator
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

PROCESS_FACTOR: Final = 3
"""How many times its `max_memory` a node needs: `docs/how-to/memory.md#choose-the-size`."""

_MIB: Final = 1024 * 1024
_UNLIMITED_BYTES: Final = 1 << 60
_PROCESS_BYTES_MIN: Final = 256 * _MIB
_RESERVE_BYTES_MAX: Final = 256 * _MIB


class LimitKind(StrEnum):
    """What limits the memory of a process. The values are part of a node's status."""

    MACHINE = "machine"
    CONTAINER = "container"  # any control group, so also a unit of systemd with `MemoryMax`
    ASSUMED = "assumed"  # `PROCESS_FACTOR` times `max_memory`, for a process that no control group limits


class _Limit(NamedTuple):
    """A limit, and how much of it is in use. Except for an assumed limit, that includes other processes."""

    kind: LimitKind
    size_bytes: int
    used_bytes: int


class SpareMemory:
    """Compares the memory in use with the limits of this process. On macOS, it knows none of them.

    The limits are the machine and each control group of the process. Without a control group, nothing says which part
    of the machine is meant for this node, so it assumes what the guide asks operators to provide for its `max_memory`.
    Tests pass another `root` of the file system.
    """

    def __init__(self, max_memory_bytes: int | None, root: Path = Path("/")) -> None:
        self._max_memory_bytes = max_memory_bytes
        self._root = root

    def spare_bytes(self) -> int:
        """Return the distance to the nearest limit, less a reserve of a tenth of that limit. It may be negative."""
        spare_bytes = _UNLIMITED_BYTES
        for limit in self._limits():
            reserve_bytes = min(limit.size_bytes // 10, _RESERVE_BYTES_MAX)
            spare_bytes = min(spare_bytes, limit.size_bytes - reserve_bytes - limit.used_bytes)
        return spare_bytes

    def status(self) -> dict[str, int | str]:
        """Return the resident memory and the lowest limit for a node's status, as far as the system reports them."""
        status: dict[str, int | str] = {}
        if resident_bytes := self._resident_bytes():
            status["resident_bytes"] = resident_bytes
        if limits := self._limits():
            lowest = min(limits, key=lambda limit: limit.size_bytes)
            status |= {"process_limit_bytes": lowest.size_bytes, "process_limit_kind": lowest.kind.value}
        return status

    def knows_machine(self) -> bool:
        """Return whether the system tells how much of the machine's memory is in use."""
        return bool(_readable(LimitKind.MACHINE, self._machine()))

    def _limits(self) -> list[_Limit]:
        groups = _readable(LimitKind.CONTAINER, self._control_groups())
        return _readable(LimitKind.MACHINE, self._machine()) + (groups or _readable(LimitKind.ASSUMED, self._assumed()))

    def _resident_bytes(self) -> int:
        """Return the resident memory of this process; 0 if the system does not report it."""
        with suppress(OSError, ValueError):
            _, resident_pages, *_ = (self._root / "proc/self/statm").read_text().split()
            return int(resident_pages) * mmap.PAGESIZE
        return 0

    def _machine(self) -> Iterator[tuple[int, int]]:
        kib = _figures(self._root / "proc/meminfo")
        yield 1024 * kib["MemTotal:"], 1024 * (kib["MemTotal:"] - kib["MemAvailable:"])

    def _assumed(self) -> Iterator[tuple[int, int]]:
        if self._max_memory_bytes is not None and (resident_bytes := self._resident_bytes()):
            yield max(PROCESS_FACTOR * self._max_memory_bytes, _PROCESS_BYTES_MIN), resident_bytes

    def _control_groups(self) -> Iterator[tuple[int, int]]:
        for line in (self._root / "proc/self/cgroup").read_text().splitlines():
            _, controller, path = line.split(":", 2)
            if controller in ("", "memory"):  # versions 2 and 1
                group = Path(path.lstrip("/"))
                for each in (group, *group.parents):
                    with suppress(FileNotFoundError):  # a container sees only its own group, at the top
                        yield from _control_group(self._root / "sys/fs/cgroup" / controller / each, controller)


def _readable(kind: LimitKind, figures: Iterator[tuple[int, int]]) -> list[_Limit]:
    """Return the limits with their use as far as the system reports them. A sandbox may report a limit of zero."""
    limits = []
    with suppress(OSError, ValueError, LookupError):
        for size_bytes, used_bytes in figures:
            if size_bytes:
                limits.append(_Limit(kind, size_bytes, used_bytes))
    return limits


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
