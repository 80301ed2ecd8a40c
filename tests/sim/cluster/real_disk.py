"""Power losses of a machine with real files, for tests of `JournalFile`.

Functions of `os` are replaced by ones that record what was synced. A power loss then takes back the rest. So this needs
no privileges, and no file system of its own.
"""

import contextlib
import errno
import os
import stat
from pathlib import Path
from random import Random
from typing import Any

import pytest

from gimmal.cluster.raft import Save
from gimmal.node.storage.journal import JournalError, JournalFile
from tests.sim.cluster.disk import after_power_loss

_NEVER = 1 << 30


class RealDisk:
    """A `JournalFile` with the methods of `tests.sim.cluster.disk.Disk`.

    A process ends at an error of the call at which it is killed: later calls are not made.
    """

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self._path = directory / "journal"
        self._calls_left = _NEVER
        self._is_failing = False
        self._synced_bytes: dict[int, int] = {}  # by inode
        self._failed: set[int] = set()
        self._replaced: list[tuple[bytes, int]] = []  # contents and synced lengths before unsynced renames
        self._unsynced: Save | None = None
        self._write, self._rename = os.write, os.rename
        for name in ("write", "fsync", "fdatasync", "rename"):
            patch.setattr(os, name, getattr(self, f"_on_{name.replace('fdatasync', 'fsync')}"))
        self._opened: JournalFile | None = None

    def read(self) -> bytes:
        return self._journal.read()

    def replace(self, data: bytes) -> None:
        self._journal.replace(data)

    def write(self, save: Save) -> None:
        self._unsynced = save

    def sync(self) -> None:
        save, self._unsynced = self._unsynced, None
        if save is not None:
            self._journal.save(save)

    def fail_sync(self) -> None:
        self._is_failing = True
        with pytest.raises(JournalError):
            self.sync()
        self._is_failing = False

    def crash(self, rng: Random) -> bool:
        """Kill the process, maybe during a write."""
        self._calls_left = rng.randrange(5)
        with contextlib.suppress(JournalError):
            self.sync()
        self._calls_left = _NEVER
        self.close()
        self._opened = None
        return False

    def lose_power(self, rng: Random) -> None:
        content, synced_bytes = rng.choice([*self._replaced, self._state()])
        self._path.write_bytes(after_power_loss(content, synced_bytes, rng))
        self._synced_bytes[self._path.stat().st_ino] = self._path.stat().st_size
        self._replaced.clear()
        self._failed.clear()

    @property
    def _journal(self) -> JournalFile:
        """The file of the current process. The first access starts the process."""
        if self._opened is None:
            if self._path.exists():
                inode = self._path.stat().st_ino
                self._synced_bytes = {inode: self._synced_bytes.get(inode, 0)}  # new files may reuse other inodes
                self._failed &= {inode}
            self._opened = JournalFile(self.directory)
        return self._opened

    def close(self) -> None:
        if self._opened is not None:
            self._opened.close()

    def _state(self) -> tuple[bytes, int]:
        return self._path.read_bytes(), self._synced_bytes.get(self._path.stat().st_ino, 0)

    # -- replacements of functions of `os`

    def _is_killed(self) -> bool:
        self._calls_left -= 1
        return self._calls_left < 0

    def _on_write(self, descriptor: int, data: Any) -> int:
        if self._is_killed():
            self._write(descriptor, data[: len(data) // 2])
            raise OSError(errno.EINTR, "killed")
        return self._write(descriptor, data)

    def _on_fsync(self, descriptor: int) -> None:
        status = os.fstat(descriptor)
        if self._is_failing:
            self._failed.add(status.st_ino)
        if self._is_failing or self._is_killed():
            raise OSError(errno.EIO, "killed or failed")
        if stat.S_ISDIR(status.st_mode):
            self._replaced.clear()
        elif status.st_ino not in self._failed:
            self._synced_bytes[status.st_ino] = status.st_size

    def _on_rename(self, source: str, target: str, **directories: int) -> None:
        if self._is_killed():
            raise OSError(errno.EINTR, "killed")
        self._replaced.append(self._state())
        self._rename(source, target, **directories)
