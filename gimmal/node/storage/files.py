"""File I/O in the data directory: durable writes, spare space for a full disk, and the write-ahead log's segments.

After an error of the disk, the node has to stop: when fsync fails, the kernel may drop the data, and a second fsync
succeeds nevertheless. `DurableFiles` enforces this for the journal and for the write-ahead log.

The segments (`gimmal.wire.segments`) are in the folder `log`. They are created, appended to and deleted; only
`move_end` changes their frames. Appended data is on the disk after `sync`; only the last segment can have other data.
The file `failed` in the data directory reports an error of the log to the next process.
"""

import contextlib
import errno
import hashlib
import logging
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from itertools import count
from pathlib import Path
from threading import Lock
from typing import IO, ClassVar, Final, Protocol, TypeVar

from gimmal.errors import GimmalError, with_advice
from gimmal.node.storage import trash
from gimmal.system import posix
from gimmal.system.calls import allocate, device_of, is_sparse, read_boot_id, sync_data, sync_file, sync_path
from gimmal.wire.segments import Content, Tail

logger = logging.getLogger("gimmal.node")

RESERVE_BYTES: Final = 4 * 1024 * 1024
PART_BYTES: Final = 64 * 1024

_FREE_MIN_BYTES: Final = 4 * RESERVE_BYTES
"""With less free space, the reserve is not filled again: the disk would be full at once."""

_JOURNAL_KEEPS_BYTES: Final = RESERVE_BYTES // 4
"""The journal lends the rest of its reserve to a log that frees space with it."""

_SMALL_WRITES_BYTES: Final = RESERVE_BYTES // 4
"""How much of that other writes may take. They precede the writes that free space."""

DISK_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
"""The errors of a write to a full disk."""

_Result = TypeVar("_Result")
_boot_id = cache(read_boot_id)


def write_all(write: Callable[[memoryview], int], data: bytes) -> None:
    """Call `write` until it has taken all data. It returns the number of bytes that it took, as `os.write` does."""
    rest = memoryview(data)
    while rest:
        rest = rest[write(rest) :]


def leads_to(path: Path | str, file: os.stat_result, dir_fd: int | None = None) -> bool:
    """Return whether a path leads to this very file. A copy of it would not get what the node writes."""
    try:
        return os.path.samestat(file, os.stat(path, dir_fd=dir_fd))
    except OSError:
        return False


class DurableFiles:
    """Files whose first error is final. From then on `is_broken` is set, and every use of them raises `error_type`."""

    _BROKEN: ClassVar[str] = " after an error"

    def __init__(self, error_type: type[GimmalError], name: str) -> None:
        self.is_broken = False
        self._error_type = error_type
        self._name = name  # in errors

    @contextlib.contextmanager
    def _fatal(self, action: str) -> Iterator[None]:
        """Make an error of the disk in this block final. Frequent calls use its two halves, which is much faster."""
        self._check_intact(action)
        try:
            yield
        except OSError as reason:
            raise self._mark_broken(action, reason) from reason

    def _check_intact(self, action: str) -> None:
        if self.is_broken:
            raise self._error_type(f"cannot {action} {self._name}{self._BROKEN}. Restart the node")

    def _mark_broken(self, action: str, reason: OSError) -> GimmalError:
        """Refuse all further use, and return the error to raise."""
        self.is_broken = True
        self._record_failure()
        error = self._error_type(f"cannot {action} {self._name}: {reason.strerror}")
        return with_advice(error, "The node stops. Check the disk, then restart the node")

    def _record_failure(self) -> None:
        """Report the error to the next process, if that needs to know."""


class DiskReserve:
    """A file in a data directory that occupies space, so that a few more writes succeed on a full disk.

    The space is freed in small parts, because other programs on the same disk can use it too. Log lines name the
    `user` of the reserve, and the `consequence` if it is used up.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, path: Path, *, user: str, consequence: str) -> None:
        self._directory = directory = path.parent
        self._user = user
        self._consequence = consequence
        self._file = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
        if is_sparse(self._file):  # as a copy may be, and on ZFS that of an earlier release
            os.ftruncate(self._file, 0)
        self._size_bytes = os.fstat(self._file).st_size
        self._resizing = Lock()  # the thread of the log borrows from the reserve of the journal
        self.fill()
        if self._size_bytes < RESERVE_BYTES:
            logger.warning(
                "data directory %s: reserved only %d of %d KiB for a full disk. Free disk space",
                *(directory, self._size_bytes // 1024, RESERVE_BYTES // 1024),
            )

    def fill(self) -> None:
        """Occupy the whole reserve again, if there is enough free space."""
        if self._size_bytes >= RESERVE_BYTES:
            return
        disk = posix.os.fstatvfs(self._file)
        if disk.f_bavail * disk.f_frsize < _FREE_MIN_BYTES:
            return
        with self._resizing:
            try:
                allocate(self._file, RESERVE_BYTES)
            except OSError:  # another program was faster, or files may not be that large
                os.ftruncate(self._file, self._size_bytes)
            else:
                self._size_bytes = RESERVE_BYTES

    @property
    def size_bytes(self) -> int:
        """What is left of the reserve."""
        return self._size_bytes

    def spend(self, call: Callable[[], _Result]) -> _Result:
        """Return the result of a call that needs disk space. While the disk is full, free a part and repeat the call.

        Raises:
            OSError: the call failed for another reason, or the reserve is used up.
        """
        while True:
            try:
                return call()
            except OSError as reason:
                if reason.errno not in DISK_FULL or not self._size_bytes:
                    raise
                self.free(PART_BYTES)

    def free(self, size_bytes: int) -> None:
        """Free this much of the reserve, or all that is left. Raises OSError."""
        with self._resizing:
            self._size_bytes = max(0, self._size_bytes - size_bytes)
            os.ftruncate(self._file, self._size_bytes)
        sync_file(self._file)  # some file systems reuse the space only after that
        logger.error(
            "disk full: %s in %s uses its reserve, %d KiB left. Free disk space: without the reserve, %s",
            *(self._user, self._directory, self._size_bytes // 1024, self._consequence),
        )

    def close(self) -> None:
        """Close the file. It keeps its space."""
        os.close(self._file)


_FOLDER: Final = "log"
UNREADABLE: Final = "unreadable"
VOID: Final = "void"
"""Why segments are set aside. The names of their folders begin with this."""

_NAME: Final = re.compile(r"[0-9]{20}")
_FLAGS: Final = os.O_CREAT | os.O_APPEND | os.O_WRONLY | os.O_EXCL


class LogError(GimmalError):
    """The stored replicas cannot be read or written. The node stops."""


class DiskFull(LogError):
    """The disk has no space for the data. The call can be repeated. It has only synced the earlier data."""


_WINDOW_BYTES: Final = 1024 * 1024


class FileContent:
    """The first `size_bytes` of a file, of which only a window is in memory. `read` takes an offset and a size."""

    def __init__(self, read: Callable[[int, int], bytes], size_bytes: int) -> None:
        self._read = read
        self._size_bytes = size_bytes
        self._window, self._offset = b"", 0

    def __len__(self) -> int:
        return self._size_bytes

    def __getitem__(self, part: slice, /) -> bytes:
        start, end, _ = part.indices(self._size_bytes)
        if start < self._offset or end > self._offset + len(self._window):
            self._window, self._offset = self._read(start, max(end - start, _WINDOW_BYTES)), start
        return self._window[start - self._offset : end - self._offset]


class SegmentStorage(Protocol):
    """The methods of `LogFiles`. Tests have one in memory."""

    directory: Path
    is_broken: bool
    claimed_bytes: int

    def segments(self) -> list[int]:
        """Return the numbers of all segments, in order."""

    def read(self, first: int, size_bytes: int = -1) -> bytes:
        """Return the content of a segment, or its beginning."""

    def content(self, first: int) -> Content:
        """Return the content of a segment, which is read in parts."""

    def is_set_aside(self, first: int) -> bool:
        """Return whether a segment has a second name, under which its content has to stay."""

    def spare_bytes(self) -> int:
        """Return the free space, with the reserves that `move_end` may use."""

    def move_end(self, first: int, start: int, new_first: int, data: bytes) -> None:
        """Replace the bytes of a segment from an offset on by a new segment with this content, if there is any."""

    def reopen(self, tail: Tail) -> None:
        """Cut the last segment behind its valid frames, and return when it is on the disk. `append` continues it."""

    def create(self, first: int, data: bytes) -> None:
        """Sync the last segment, then create one, and return when it is on the disk."""

    def append(self, data: bytes) -> None:
        """Append to the last segment, and return when the operating system has the data."""

    def sync(self) -> None:
        """Return when all data is on the disk."""

    def delete(self, segments: Iterable[int]) -> None:
        """Delete segments."""

    def delete_gradually(self, segments: list[int]) -> None:
        """Delete segments. Their space may become free only later."""

    def set_aside(self, segments: Iterable[int], reason: str = UNREADABLE) -> Path:
        """Keep segments in a new folder, also after `delete`, and return the folder."""

    def space(self) -> tuple[int, int]:
        """Return the free space for the node, and the size of the disk, in bytes."""

    def size_bytes(self) -> int:
        """Return the size of all segments."""

    def disk_id(self) -> str:
        """Return a text that is equal for the nodes on one file system; empty if it is unknown."""

    def claim(self, size_bytes: int) -> None:
        """Occupy this much of the disk in all, or nothing if it lacks the space."""

    def borrow_for(self, size_bytes: int) -> bool:
        """Free a little of the journal's reserve for a small write. Return False if it may have none."""

    def has_failed(self) -> bool:
        """Return whether the disk had an error since `clear_failure`."""

    def clear_failure(self) -> None:
        """Forget earlier errors."""

    def close(self) -> None:
        """Sync and close the last segment."""


class LogFiles(DurableFiles):
    """The segments in a data directory, by the number of their first frame.

    Unless `is_in_place`, the path does not lead to the directory of this node. That counts as a disk without space.
    `claimed_bytes` is the space that `claim` occupies.
    """

    def __init__(
        self, data_dir: Path, is_in_place: Callable[[], bool] = lambda: True, journal_reserve: DiskReserve | None = None
    ) -> None:
        self.claimed_bytes = 0
        self._occupied_bytes = 0  # less than that if files may not be so large
        self._claim: IO[bytes] | None = None  # without a name, so that its space is free when the process ends
        self._journal_reserve = journal_reserve
        self.directory = data_dir / _FOLDER
        self._expected: dict[int, os.stat_result] = {}  # the segments that this node has found or created
        self._is_in_place = is_in_place
        self._failed = data_dir / "failed"
        self._last = -1  # the descriptor of the segment that was created last
        # For the writes that were accepted before the node has noticed a full disk. It is open with the last segment.
        self._reserve: DiskReserve | None = None
        self._was_full = False  # whether a write has failed for lack of space since the last `space`
        super().__init__(LogError, f"the stored replicas in {self.directory}")

    def segments(self) -> list[int]:
        """Return the numbers of all segments, in order.

        Raises:
            LogError: the folder cannot be read.
        """
        names = []
        with self._fatal("read"), contextlib.suppress(FileNotFoundError):
            names = os.listdir(self.directory) if self._is_in_place() and self.directory.exists() else []
        return sorted(int(name) for name in names if _NAME.fullmatch(name))

    def expect_segments(self) -> None:
        """Note the present segments for `missing`, and empty the trash. Raises LogError if that fails."""
        with self._fatal("read"):
            trash.empty_trash(self.directory)
            self._expected = {first: path.stat() for first, path in self.paths().items()}

    def missing(self) -> set[int]:
        """Return the segments that somebody else has deleted or replaced."""
        gone = {first: file for first, file in self._expected.copy().items() if not leads_to(self._path(first), file)}
        # The log's thread may have deleted or replaced some meanwhile.
        return {first for first, file in gone.items() if self._expected.get(first) is file}

    def paths(self) -> dict[int, Path]:
        """Return the files of `segments`, by number."""
        return {first: self._path(first) for first in self.segments()}

    def read(self, first: int, size_bytes: int = -1, start: int = 0) -> bytes:
        """Return the content of a segment, or `size_bytes` of it from an offset on.

        Raises:
            LogError: the file cannot be read.
        """
        with self._fatal("read"), open(self._path(first), "rb") as file:
            file.seek(start)
            return file.read(size_bytes)

    def content(self, first: int) -> Content:
        """Return the content of a segment, which is read in parts.

        Raises:
            LogError: the file cannot be read, also later.
        """
        with self._fatal("read"):
            size_bytes = self._path(first).stat().st_size
        return FileContent(lambda start, part_bytes: self.read(first, part_bytes, start), size_bytes)

    def reopen(self, tail: Tail) -> None:
        """Cut the last segment behind its valid frames, and return when it is on the disk. `append` continues it.

        Bytes that may not be synced are written again, at the same place. After a failed sync, the page cache has data
        that no later sync writes, and the process may have ended before it had created the file `failed`.

        Raises:
            LogError: the data may not be on the disk.
        """
        first = tail.header.first
        with self._fatal("write"), self._undo_if_full(lambda: None):
            with open(self._path(first), "r+b", buffering=0) as file:
                file.truncate(tail.valid_bytes)
                file.seek(tail.synced_bytes)
                for start in range(tail.synced_bytes, tail.valid_bytes, _WINDOW_BYTES):
                    write_all(file.write, self.read(first, _WINDOW_BYTES, start))
                sync_file(file.fileno())
            sync_path(self.directory)
            self._last = os.open(self._path(first), os.O_APPEND | os.O_WRONLY)

    def create_folder(self) -> bool:
        """Create the folder of the segments. Return whether it was missing.

        Raises:
            LogError: the folder cannot be created.
        """
        if self.directory.exists():
            return False
        with self._fatal("write"):
            self.directory.mkdir(mode=0o700)
            sync_path(self.directory.parent)
        return True

    def create(self, first: int, data: bytes) -> None:
        """Sync the last segment, then create one with this content, and return when it is on the disk.

        Raises:
            DiskFull: the disk has no space for the segment.
            LogError: the data may not be on the disk.
        """
        with self._fatal("write"):
            self.close()
            with self._undo_if_full(lambda: self._discard(first)):
                self.create_folder()
                self._last = os.open(self._path(first), _FLAGS, 0o600)
                write_all(partial(os.write, self._last), data)
            self._expected[first] = os.fstat(self._last)
            sync_data(self._last)
            with contextlib.suppress(FileNotFoundError):  # `missing` reports it
                sync_path(self.directory)

    def append(self, data: bytes) -> None:
        """Append to the segment that was created last, and return when the operating system has the data.

        Raises:
            DiskFull: the disk has no space for the data.
            LogError: the data was not written, or only a part of it.
        """
        self._check_intact("write")
        # The claim makes way before the reserve does, which is for emergencies and logs errors.
        if self.claimed_bytes and (missing_bytes := len(data) + PART_BYTES - self._free_bytes()) > 0:
            self.claim(max(0, self.claimed_bytes - missing_bytes))
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._write_with_reserve(rest) :]
        except OSError:
            with self._fatal("write"), self._undo_if_full(partial(self._remove_last, len(data) - len(rest))):
                raise

    def _remove_last(self, size_bytes: int) -> None:
        os.ftruncate(self._last, os.fstat(self._last).st_size - size_bytes)

    def _write_with_reserve(self, data: memoryview) -> int:
        reserve = self._reserve or self._open_reserve()
        reserve.fill()
        return reserve.spend(partial(os.write, self._last, data))

    def _open_reserve(self) -> DiskReserve:
        if self._reserve is None:
            path = self.directory.with_name("log-reserve")
            self._reserve = DiskReserve(path, user="the log", consequence="accepted writes wait")
        return self._reserve

    def _lendable(self) -> list[tuple[DiskReserve, int]]:
        """Return the reserves, each with the bytes that the log may take of it in order to free space."""
        found = []
        with contextlib.suppress(OSError):  # there may be no space even for its name
            found.append((self._open_reserve(), self._open_reserve().size_bytes))
        if self._journal_reserve is not None:
            found.append((self._journal_reserve, self._journal_reserve.size_bytes - _JOURNAL_KEEPS_BYTES))
        return [(reserve, size_bytes) for reserve, size_bytes in found if size_bytes > 0]

    def _borrow(self, size_bytes: int) -> None:
        for reserve, lendable_bytes in self._lendable():
            if size_bytes > 0:
                reserve.free(min(size_bytes, lendable_bytes))
                size_bytes -= lendable_bytes

    def _free_bytes(self) -> int:
        disk = posix.os.statvfs(self.directory.parent)
        return int(disk.f_bavail * disk.f_frsize)

    def spare_bytes(self) -> int:
        """Return the free space, with the reserves that `move_end` may use. Raises LogError if that fails."""
        if not self._is_in_place():
            return 0
        with self._fatal("read"):
            return self._free_bytes() + sum(size_bytes for _, size_bytes in self._lendable())

    def borrow_for(self, size_bytes: int) -> bool:
        """Free a little of the journal's reserve for a small write. Return False if it may have none.

        Raises:
            LogError: the reserve cannot be shortened.
        """
        reserve, size_bytes = self._journal_reserve, size_bytes + PART_BYTES
        if reserve is None or reserve.size_bytes - size_bytes < RESERVE_BYTES - _SMALL_WRITES_BYTES:
            return False
        with self._fatal("write"):
            reserve.free(size_bytes)
        return True

    def claim(self, size_bytes: int) -> None:
        """Occupy this much of the disk in all, so that others cannot use it. Occupy nothing if it lacks the space.

        Raises:
            LogError: the disk has another error.
        """
        if size_bytes == self.claimed_bytes:
            return
        with self._fatal("write"):
            if size_bytes > self.claimed_bytes and not self._extend_claim(size_bytes):
                size_bytes = 0
            self.claimed_bytes = size_bytes
            if self._claim is not None and size_bytes:
                self._occupied_bytes = self._claim.truncate(min(size_bytes, os.fstat(self._claim.fileno()).st_size))
            elif self._claim is not None:
                self._occupied_bytes = 0
                self._claim.close()
                self._claim = None

    def _extend_claim(self, size_bytes: int) -> bool:
        if not self._is_in_place():
            return False
        missing_bytes = size_bytes - self.claimed_bytes + PART_BYTES - self._free_bytes()
        if missing_bytes > 0:
            if 2 * missing_bytes > sum(lendable_bytes for _, lendable_bytes in self._lendable()):
                return False  # thinning needs the other half
            self._borrow(missing_bytes)
        try:
            if self._claim is None:
                self._claim = tempfile.TemporaryFile(buffering=0, dir=self.directory.parent)  # noqa: SIM115 - `claim` closes it
            allocate(self._claim.fileno(), size_bytes)
        except OSError as reason:
            if reason.errno not in (*DISK_FULL, errno.EFBIG):
                raise
            return reason.errno == errno.EFBIG  # files may not be that large, so the rewrite does without the rest
        return True

    def is_set_aside(self, first: int) -> bool:
        """Return whether a segment has a second name, under which its content has to stay. Raises LogError."""
        with self._fatal("read"):
            return self._path(first).stat().st_nlink > 1

    def move_end(self, first: int, start: int, new_first: int, data: bytes) -> None:
        """Replace the bytes of a segment from an offset on by a new segment with this content, if there is any.

        The new segment is on the disk before the other one is cut. If both have the same number, it replaces that one.

        Raises:
            DiskFull: the disk has no space for the new segment, even with the reserves.
            LogError: the data may not be on the disk.
        """
        with self._fatal("write"):
            if data:
                try:
                    self._put(new_first, data)
                except DiskFull:
                    free_bytes = self._free_bytes()
                    missing_bytes = len(data) - (free_bytes if free_bytes < len(data) else 0)  # else it is a quota
                    if missing_bytes > self.spare_bytes() - free_bytes:
                        raise
                    self._borrow(missing_bytes + PART_BYTES)
                    self._put(new_first, data)
                self._was_full = False
            if new_first != first:
                os.truncate(self._path(first), start)
                sync_path(self._path(first))

    def _put(self, first: int, data: bytes) -> None:
        """Create or replace a segment in one step."""
        path = self._path(first)
        draft = path.with_suffix(trash.SUFFIX)
        with self._undo_if_full(partial(draft.unlink, missing_ok=True)):
            with open(os.open(draft, _FLAGS, 0o600), "wb", buffering=0) as file:
                write_all(file.write, data)
                sync_data(file.fileno())
            self._expected.pop(first, None)
            draft.rename(path)
        self._expected[first] = path.stat()
        sync_path(self.directory)
        if self._last >= 0 and not os.fstat(self._last).st_nlink:  # the replaced file would keep its space
            os.close(self._last)
            self._last = -1

    def sync(self) -> None:
        """Return when all data is on the disk.

        Raises:
            LogError: the data may not be on the disk.
        """
        if self._last >= 0:
            self._check_intact("write")
            try:
                sync_data(self._last)
            except OSError as reason:
                raise self._mark_broken("write", reason) from reason

    def delete(self, segments: Iterable[int]) -> None:
        """Delete segments.

        Raises:
            LogError: a file cannot be deleted.
        """
        with self._fatal("delete"):
            for first in segments:
                self._expected.pop(first, None)
                self._path(first).unlink(missing_ok=True)

    def delete_gradually(self, segments: list[int]) -> None:
        """Remove segments from the log, and free their space in the background (`gimmal.node.storage.trash`).

        Raises:
            LogError: a file cannot be deleted.
        """
        with self._fatal("delete"):
            for first in segments:
                self._expected.pop(first, None)
            trash.throw_away([self._path(first) for first in segments])

    def set_aside(self, segments: Iterable[int], reason: str = UNREADABLE) -> Path:
        """Give segments a second name in a new folder of the data directory, and return it. `delete` leaves those.

        This is a rename in two steps. The segments have to stay in the log until new ones replace them, and a process
        that ends in between must not leave them to the next one as obsolete files.

        A folder for `VOID` replicas has a whole log. It has the layout of a data directory, so that a backup reads it.

        Raises:
            DiskFull: the disk has no space for the folder.
            LogError: the folder cannot be written.
        """
        with self._fatal("keep"):
            folders = (self.directory.with_name(f"{reason}-{number}") for number in count(1))
            folder = next(folder for folder in folders if not folder.exists())
            with self._undo_if_full(lambda: shutil.rmtree(folder, ignore_errors=True)):
                folder.mkdir(mode=0o700)
                self._link(segments, folder / _FOLDER if reason == VOID else folder)
            sync_path(folder)
            sync_path(folder.parent)
        return folder

    def _link(self, segments: Iterable[int], folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        for path in map(self._path, segments):
            try:
                os.link(path, folder / path.name)
            except FileNotFoundError:
                continue  # a rewrite has replaced it
            except OSError:  # a file system without hard links
                shutil.copy(path, folder)
                sync_path(folder / path.name)
        sync_path(folder)

    def has_failed(self) -> bool:
        """Return whether the disk had an error, in this process or since `clear_failure`."""
        return self._failed.exists()

    def clear_failure(self) -> None:
        """Forget earlier errors: all data has been written anew.

        Raises:
            LogError: the file cannot be deleted.
        """
        with self._fatal("delete"):
            self._failed.unlink(missing_ok=True)

    def close(self) -> None:
        """Sync the last segment, unless there was an error, and close it.

        Raises:
            LogError: the data may not be on the disk.
        """
        if self._reserve is not None:
            self._reserve.close()
            self._reserve = None
        if self._last >= 0:
            if not self.is_broken:
                self.sync()
            os.close(self._last)
            self._last = -1

    def space(self) -> tuple[int, int]:
        """Return the free space for the node, which includes its claim, and the size of the disk, in bytes.

        Raises:
            LogError: the data directory cannot be read.
        """
        if not self._is_in_place():
            return 0, 0
        with self._fatal("read"):
            disk = posix.os.statvfs(self.directory.parent)
        was_full, self._was_full = self._was_full, False
        free_bytes = 0 if was_full else disk.f_bavail * disk.f_frsize  # the system does not subtract a quota
        return free_bytes + self._occupied_bytes, disk.f_blocks * disk.f_frsize

    def disk_id(self) -> str:
        """Return a text that is equal for the nodes on one file system, also in containers; empty if it is unknown."""
        with contextlib.suppress(OSError):
            if boot_id := _boot_id():
                # Directories with quotas of their own differ in their size.
                disk = boot_id, device_of(self.directory.parent), posix.os.statvfs(self.directory.parent).f_blocks
                return hashlib.sha256(repr(disk).encode()).hexdigest()[:16]
        return ""

    def size_bytes(self) -> int:
        """Return the size of all segments. Another thread may create and delete some meanwhile.

        Raises:
            LogError: the folder cannot be read.
        """
        size_bytes = 0
        for first in self.segments():
            with contextlib.suppress(FileNotFoundError):
                size_bytes += self._path(first).stat().st_size
        return size_bytes

    def _discard(self, first: int) -> None:
        """Delete a segment that could not be created, if it exists."""
        if self._last >= 0:
            os.close(self._last)
            self._last = -1
            self._path(first).unlink()

    def _path(self, first: int) -> Path:
        return self.directory / f"{first:020}"

    @contextlib.contextmanager
    def _undo_if_full(self, undo: Callable[[], None]) -> Iterator[None]:
        if not self._is_in_place():
            raise DiskFull(f"cannot write the stored replicas in {self.directory}: the data directory is gone")
        try:
            yield
        except OSError as reason:
            if reason.errno not in DISK_FULL:
                raise
            undo()
            self._was_full = True
            self.sync()  # the next call may be much later
            raise DiskFull(
                f"cannot write the stored replicas in {self.directory}: {reason.strerror}. Free disk space"
            ) from reason

    def _record_failure(self) -> None:
        with contextlib.suppress(OSError):
            self._failed.touch(mode=0o600)
            sync_path(self._failed.parent)
