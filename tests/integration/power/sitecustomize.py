"""Python loads this module at its start if the directory is in `PYTHONPATH`. It records what a process has synced.

`tests.integration.power_loss` takes back the rest after the process has ended. So a power loss needs no privileges.

It also makes disks slow or full. The files `slow` and `free` have a number and a pattern of paths: the seconds that a
sync takes longer, and the free space in bytes. Without free space, writes fail.
"""

import errno
import os
import shutil
import stat
import time
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

_fsync, _fdatasync, _rename, _read_text = os.fsync, os.fdatasync, os.rename, Path.read_text
_open, _write, _statvfs = os.open, os.write, os.statvfs
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def _record(*fields: object) -> None:
    line = "\t".join(map(str, fields)) + "\n"
    _write(_ledger, line.encode())


def _limit(name: str, path: str) -> float | None:
    """Return the number in a file, if its pattern matches a path."""
    try:
        number, pattern = _read_text(_directory / name).split("\t")
    except FileNotFoundError:  # the test may lift the limit at any moment
        return None
    return float(number) if fnmatch(path, pattern) else None


def _recording(sync: Any) -> Any:
    def record_sync(descriptor: int) -> None:
        status, path = os.fstat(descriptor), os.readlink(f"/proc/self/fd/{descriptor}")
        names = os.listdir(path) if stat.S_ISDIR(status.st_mode) else []
        time.sleep(_limit("slow", path) or 0)
        sync(descriptor)
        if stat.S_ISDIR(status.st_mode):
            _record("directory", path, *names)
        else:
            _record("file", status.st_ino, status.st_size)

    return record_sync


def _record_open(path: Any, flags: int, *arguments: Any, **options: Any) -> int:
    descriptor = _open(path, flags, *arguments, **options)
    if flags & os.O_CREAT and not (status := os.fstat(descriptor)).st_size:
        _record("file", status.st_ino, 0)  # a deleted file may have had this inode
    return descriptor


def _record_rename(source: Any, target: Any, **options: Any) -> None:
    target = Path(target)
    if target.exists():
        inode = target.stat().st_ino
        earlier = Path(f"{_directory}/{target.name}.{os.getpid()}.{inode}")
        shutil.copyfile(target, earlier)
        _record("replaced", target, earlier, inode)
    _rename(source, target, **options)


def _write_if_free(descriptor: int, data: Any) -> int:
    if (_directory / "free").exists() and _limit("free", os.readlink(f"/proc/self/fd/{descriptor}")) == 0:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return _write(descriptor, data)


def _space(path: Any) -> os.statvfs_result:
    disk, free_bytes = _statvfs(path), _limit("free", f"{path}/log/")
    return disk if free_bytes is None else os.statvfs_result((*disk[:4], int(free_bytes) // disk.f_frsize, *disk[5:]))


def _read(path: Path, *arguments: Any, **options: Any) -> str:
    return _read_text(_directory / "boot_id" if path == _BOOT_ID else path, *arguments, **options)


if "POWER_LEDGER" in os.environ:
    _directory = Path(os.environ["POWER_LEDGER"])
    _ledger = os.open(_directory / "ledger", os.O_CREAT | os.O_APPEND | os.O_WRONLY)
    os.fsync, os.fdatasync = _recording(_fsync), _recording(_fdatasync)
    os.rename = _record_rename  # type: ignore[assignment]
    os.open = _record_open
    os.write, os.statvfs = _write_if_free, _space
    Path.read_text = _read  # type: ignore[method-assign, assignment]
