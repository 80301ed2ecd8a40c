"""The portability layer: Linux system calls, each with a fallback for macOS. No other package depends on the system.

Linux itself may lack a call too: a sandbox or an emulator can refuse it, or return zeros. The same alternatives apply
then. `gimmal.system.facilities` finds those that weaken a promise, and `docs/reference/systems.md` lists all.
"""

import errno
import mmap
import struct
import subprocess
import sys
from array import array
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, cast

from gimmal.system.linux import fcntl, os, select, selectors, socket, time
from gimmal.system.posix import IS_POSIX, resource

IS_LINUX: Final[bool] = sys.platform == "linux"

# -- clock and machine --------------------------------------------------------------------------------------------


def _clock_with_sleep() -> int:
    with suppress(OSError):
        if IS_LINUX and time.clock_gettime(time.CLOCK_BOOTTIME):
            return int(time.CLOCK_BOOTTIME)
    return getattr(time, "CLOCK_MONOTONIC", 0)  # Windows has none


CLOCK_WITH_SLEEP: Final[int] = _clock_with_sleep()
"""A clock that continues while the machine sleeps. On macOS, CLOCK_MONOTONIC does; `time.monotonic` does on neither."""


def read_clock_with_sleep() -> float:
    """Return the seconds of `CLOCK_WITH_SLEEP`. On Windows, `time.monotonic` is such a clock."""
    return float(time.clock_gettime(CLOCK_WITH_SLEEP) if IS_POSIX else time.monotonic())


def read_boot_id() -> str:
    """Return the id that the kernel has chosen when the machine was started, or an empty text."""
    try:
        if IS_LINUX:
            boot_id = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
            return boot_id if boot_id.strip("0-") else ""  # zeros would be the same after each start
        return _output_of("/usr/sbin/sysctl", "-n", "kern.bootsessionuuid")
    except OSError:
        return ""


def _output_of(*command: str) -> str:
    """Return the output of a program of the system; empty if it has failed."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed commands
    return "" if done.returncode else done.stdout.strip()


# -- files --------------------------------------------------------------------------------------------------------

_F_FULLFSYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_F_NOCACHE: Final[int | None] = getattr(fcntl, "F_NOCACHE", None)
_NOT_SUPPORTED: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
_REFUSED: Final = (*_NOT_SUPPORTED, errno.ENOSYS, errno.EPERM, errno.EACCES)
"""The errors with which a sandbox refuses a call."""

_PIECE_BYTES: Final = 64 * 1024
"""A file is allocated in pieces, because btrfs frees the space of one only when all of it is cut off."""

_BLOCK_BYTES: Final = 512
_NO_DESCRIPTOR: Final = 2**31 - 1
_MFD_CLOEXEC: Final = 1
_MFD_ALLOW_SEALING: Final = 2


def create_memfd(name: str) -> int:
    """Return the descriptor of an empty file in memory, which can be sealed. Raises OSError.

    A Python that was built for an old glibc, such as that of conda-forge, has no `os.memfd_create`. The C library with
    which it runs has the function nevertheless.
    """
    flags = _MFD_CLOEXEC | _MFD_ALLOW_SEALING
    if hasattr(os, "memfd_create"):
        return int(os.memfd_create(name, flags))
    if (memfd_create := c_function("memfd_create")) is None:
        raise OSError(errno.ENOSYS, "this system has no memfd_create")
    import ctypes  # noqa: PLC0415 - most clients do not need it

    if (descriptor := memfd_create(os.fsencode(name), flags)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def open_anonymous_file() -> BinaryIO:
    """Return an empty file without a name. On Linux it is in memory, so it also works in a read-only container."""
    with suppress(OSError):
        return open(create_memfd("gimmal"), "r+b")
    import tempfile  # noqa: PLC0415 - each client imports this module

    return cast("BinaryIO", tempfile.TemporaryFile())


def sync_file(descriptor: int) -> None:
    """Return when a file or a directory is on the disk. On macOS, `fsync` leaves the data in the cache of the drive."""
    if _F_FULLFSYNC is not None:
        try:
            fcntl.fcntl(descriptor, _F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:  # after another error, `fsync` may succeed without the data
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Return when the content of a file is on the disk. Its times may not be."""
    if IS_LINUX:
        try:
            os.fdatasync(descriptor)
        except OSError as error:
            if error.errno not in _REFUSED or _has_fdatasync():  # `fsync` may succeed now, but without the data
                raise
        else:
            return
    sync_file(descriptor)


def _has_fdatasync() -> bool:
    """Return whether the system allows the call itself.

    The error of a file does not show that: a network file system also reports a lost write as EACCES, and only once.
    """
    try:
        os.fdatasync(_NO_DESCRIPTOR)
    except OSError as error:
        return error.errno == errno.EBADF
    return True


def sync_path(path: Path) -> None:
    """Return when a file, or the names in a directory, are on the disk. Windows cannot sync by a path."""
    if not IS_POSIX:  # only backups ask there, after they have synced their file
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def allocate(descriptor: int, size_bytes: int) -> None:
    """Extend a file to a size, and let it occupy that much of the disk. After an error, its size is undefined."""
    position, may_reserve = os.fstat(descriptor).st_size, IS_LINUX
    while position < size_bytes:
        piece_bytes = min(_PIECE_BYTES, size_bytes - position)
        if may_reserve := may_reserve and _reserve(descriptor, position, piece_bytes):
            position += piece_bytes
        else:
            position += os.pwrite(descriptor, os.urandom(piece_bytes), position)  # a file system may compress zeros


def _reserve(descriptor: int, start: int, size_bytes: int) -> bool:
    """Extend a file without a write. Return whether it occupies its space: ZFS only makes the file longer."""
    try:
        os.posix_fallocate(descriptor, start, size_bytes)
    except OSError as error:
        if error.errno not in _REFUSED:
            raise
        return False
    return bool(os.fstat(descriptor).st_blocks * _BLOCK_BYTES >= start + size_bytes)


def is_sparse(descriptor: int) -> bool:
    """Return whether a file occupies less of the disk than its size. This moves its position."""
    file = os.fstat(descriptor)
    if file.st_blocks * _BLOCK_BYTES >= file.st_size:
        return False
    with suppress(OSError):  # ZFS counts the blocks of a write only seconds later
        return bool(os.lseek(descriptor, 0, os.SEEK_HOLE) < file.st_size)
    return True


def device_of(directory: Path) -> int:
    """Return the device number of the file system of a directory. Unlike `st_dev`, all subvolumes of a btrfs share it.

    Raises:
        OSError: the directory cannot be opened.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        device: int = os.fstat(descriptor).st_dev
        with suppress(OSError):
            if IS_LINUX and not os.major(device):  # otherwise it is that of a real device
                fields = Path(f"/proc/self/fdinfo/{descriptor}").read_bytes().split()
                mount = dict(pairwise(fields)).get(b"mnt_id:")
                for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]:
                    number, _, major_and_minor, _ = line.split(b" ", 3)
                    if number == mount:
                        return int(os.makedev(*map(int, major_and_minor.split(b":"))))
        return device
    finally:
        os.close(descriptor)


def bypass_cache(descriptor: int) -> bool:
    """Ask that the next reads of a file come from the disk. Return False if they may still come from the cache."""
    with suppress(OSError):  # a refusal must not look like damage of the file
        if IS_LINUX:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            return True
        if _F_NOCACHE is not None:
            fcntl.fcntl(descriptor, _F_NOCACHE, 1)  # this does not drop what the cache already has
    return False


# -- processes ----------------------------------------------------------------------------------------------------

_PR_SET_THP_DISABLE: Final = 41
_TIMER_ABSTIME: Final = 1
_OPEN_MAX: Final = 10_240
_WINDOWS_FILES_MAX: Final = 8_192  # a constant of its C library
_POLL_S: Final = 0.01
_HAS_EPOLL: Final = IS_LINUX and selectors.DefaultSelector.__name__ == "EpollSelector"  # `selectors` has tried it


def avoid_huge_pages() -> bool:
    """Turn off transparent huge pages for this process. Many distributions of Linux use them for all memory.

    libzmq allocates a whole frame when it has read its length. With huge pages, the first byte of each takes 2 MiB.
    Return False if the system uses them for all memory, and has refused to turn them off.
    """
    if (prctl := c_function("prctl")) is not None:
        import ctypes  # noqa: PLC0415 - clients do not need it

        if prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0:
            return True
    try:
        return not IS_LINUX or "[always]" not in Path("/sys/kernel/mm/transparent_hugepage/enabled").read_text("ascii")
    except OSError:  # the kernel has no such pages
        return True


def wait_for_cpu_time(cpu_s: float) -> None:
    """Sleep until `time.process_time` has reached a value, by the work of other threads.

    It may return earlier: after a signal, and at once on a system without such timers.
    """
    clock_nanosleep = c_function("clock_nanosleep")
    if clock_nanosleep is not None and 0 < time.process_time() < cpu_s:  # a clock that stays at zero would never end it
        until = struct.pack("ll", *divmod(int(cpu_s * 1e9), 10**9))  # struct timespec
        clock_nanosleep(time.CLOCK_PROCESS_CPUTIME_ID, _TIMER_ABSTIME, until, None)


@cache
def c_function(name: str) -> Callable[..., int] | None:
    """Return a function of the C library of Linux; None if that lacks it, or if Python was built without ctypes."""
    with suppress(ImportError, OSError):
        if IS_LINUX:
            import ctypes  # noqa: PLC0415 - most clients do not need it

            return getattr(ctypes.CDLL(None, use_errno=True), name, None)
    return None


def descriptor_limit() -> int:
    """Return how many files this process may open."""
    return int(resource.getrlimit(resource.RLIMIT_NOFILE)[0]) if IS_POSIX else _WINDOWS_FILES_MAX


def raise_descriptor_limit(count: int) -> None:
    """Let this process open `count` descriptors, or as many as it may."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = count if hard == resource.RLIM_INFINITY else min(hard, count)
    for limit in (wanted, min(wanted, _OPEN_MAX)):  # macOS reports no hard limit, but may refuse more than OPEN_MAX
        if soft == resource.RLIM_INFINITY or soft >= limit:
            return
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def wait_until_stopped(pid: int) -> None:
    """Return when a child process has stopped or ended, without reaping it."""
    if IS_LINUX:
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        return
    while _output_of("ps", "-o", "state=", "-p", str(pid))[:1] not in ("T", "Z", ""):
        time.sleep(_POLL_S)


class OwnProcess:
    """Reads the memory, the descriptors and the waits of this process, also when it cannot open another file.

    `knows_resident` is False if `resident_bytes` has to use its alternative.
    """

    def __init__(self) -> None:
        self._statm = _open_own("statm", _resident_pages)
        self._status = _open_own("status", _descriptor_slots)
        self._schedstat = _open_own("schedstat", _runs)
        self.knows_resident = self._statm is not None

    def resident_bytes(self) -> int:
        """Return the resident memory. The alternative is its peak, which shows only growth beyond an earlier one."""
        if self._statm is not None:
            return _resident_pages(self._statm) * mmap.PAGESIZE
        peak: int = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak * (1024 if IS_LINUX else 1)  # macOS counts bytes

    def waits_for_core(self) -> tuple[float, int] | None:
        """Return how many seconds the main thread has waited for a core, and how often it got one; None if unknown."""
        if self._schedstat is None:
            return None
        _, waited_ns, runs = os.pread(self._schedstat, 128, 0).split()
        return int(waited_ns) / 1e9, int(runs)

    def descriptors(self) -> Iterable[int]:
        """Return numbers among which are all open descriptors."""
        if self._status is not None:
            return range(_descriptor_slots(self._status))
        try:
            return [int(name) for name in os.listdir("/dev/fd")]
        except OSError:  # all are open, or the folder is missing
            return range(resource.getrlimit(resource.RLIMIT_NOFILE)[0])

    def close(self) -> None:
        """Close the descriptors that this object uses."""
        for descriptor in (self._statm, self._status, self._schedstat):
            if descriptor is not None:
                os.close(descriptor)


def _open_own(name: str, read_figure: Callable[[int], int]) -> int | None:
    """Open a file in /proc/self. Return None if it cannot be read, or if its figure is missing or zero."""
    with suppress(OSError, ValueError, IndexError):
        if IS_LINUX:
            with open(f"/proc/self/{name}", "rb", buffering=0) as file:
                return os.dup(file.fileno()) if read_figure(file.fileno()) else None
    return None


def _resident_pages(statm: int) -> int:
    return int(os.pread(statm, 64, 0).split()[1])


def _runs(schedstat: int) -> int:
    return int(os.pread(schedstat, 128, 0).split()[2])


def _descriptor_slots(status: int) -> int:
    return int(os.pread(status, 4_096, 0).partition(b"FDSize:")[2].split()[0])


def epoll_of(selector: selectors.DefaultSelector) -> "select.epoll | None":
    """Return the epoll of a selector, which waits for its descriptors in less time; None if it has none. Close both."""
    return select.epoll.fromfd(os.dup(selector.fileno())) if _HAS_EPOLL else None


# -- TCP connections ----------------------------------------------------------------------------------------------

_SO_COOKIE: Final = 57
_TCP_INFO: Final = struct.Struct("=44xI4xI64xQQ")
"""Of `struct tcp_info` in linux/tcp.h: milliseconds since data was sent and received; bytes acknowledged, received."""

_TCP_CONNECTION_INFO: Final = 0x106
_CONNECTION_INFO: Final = struct.Struct("=64xQ16xQ")
"""Of `struct tcp_connection_info` in netinet/tcp.h of macOS: bytes sent and received."""


class Traffic(NamedTuple):
    """The counters of a connection. `idle_s` is None if the system does not report it."""

    cookie: bytes
    idle_s: float | None
    sent_bytes: int
    received_bytes: int


def cookie_of(connection: socket.SocketType) -> bytes:
    """Return what distinguishes a connection from later ones with its descriptor: a number, or else its addresses."""
    try:
        if IS_LINUX and any(cookie := connection.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, 8)):
            return bytes(cookie)
    except OSError as error:
        if error.errno in (errno.EBADF, errno.ENOTSOCK):
            raise
    return repr((connection.getsockname(), connection.getpeername())).encode()


def read_traffic(connection: socket.SocketType) -> Traffic:
    """Return the counters of a connection. Raises OSError if it is no TCP socket.

    They mean something only if `TcpSupport.has_counters`.
    """
    if IS_LINUX:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        sent_ms, received_ms, sent_bytes, received_bytes = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        return Traffic(cookie_of(connection), min(sent_ms, received_ms) / 1000, sent_bytes, received_bytes)
    info = connection.getsockopt(socket.IPPROTO_TCP, _TCP_CONNECTION_INFO, _CONNECTION_INFO.size)
    return Traffic(cookie_of(connection), None, *_CONNECTION_INFO.unpack(info))


class Arrivals:
    """Reports the connections that may have received data, although another thread reads them."""

    def __init__(self) -> None:
        self._epoll = select.epoll() if _HAS_EPOLL else None
        self._descriptors: set[int] = set()

    def add(self, descriptor: int) -> None:
        """Watch a connection until its descriptor is closed. Any thread may call this."""
        if self._epoll is None:
            self._descriptors.add(descriptor)
        else:
            with suppress(OSError):
                self._epoll.register(descriptor, select.EPOLLIN | select.EPOLLET)

    def wait(self, timeout_s: float) -> list[int]:
        """Return the descriptors with new data. The alternative waits for the timeout, and returns all."""
        if self._epoll is None:
            time.sleep(timeout_s)
            return list(self._descriptors)
        return [descriptor for descriptor, _ in self._epoll.poll(timeout_s)]

    def close(self) -> None:
        """Stop watching."""
        if self._epoll is not None:
            self._epoll.close()


_SO_ATTACH_FILTER: Final = 26
_SO_GET_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_DROP_DATA: Final = (  # a program for the classic Berkeley packet filter: code, jump if true, jump if false, operand
    (0x30, 0, 0, 12),  # A = the byte with the length of the TCP header
    (0x74, 0, 0, 2),
    (0x54, 0, 0, 0x3C),
    (0x07, 0, 0, 0),  # X = that length in bytes
    (0x80, 0, 0, 0),  # A = the length of the segment
    (0x2D, 0, 1, 0),  # if A > X
    (0x06, 0, 0, 0),  # drop it
    (0x06, 0, 0, 0xFFFFFFFF),  # else accept it: it has no data
)


def pause_input(connection: socket.SocketType) -> None:
    """Drop the data that arrives on a connection until `resume_input`. TCP sends it again later."""
    program = array("B", b"".join(struct.pack("=HBBI", *step) for step in _DROP_DATA))
    address, _ = program.buffer_info()  # the kernel copies the program during the call
    connection.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HL", len(_DROP_DATA), address))


def is_input_paused(connection: socket.SocketType) -> bool:
    """Return whether a connection has the filter of `pause_input`. Raises OSError if the system does not tell."""
    # This option counts its length in steps, of eight bytes each. So the result has one byte for each step.
    return len(connection.getsockopt(socket.SOL_SOCKET, _SO_GET_FILTER, 8 * len(_DROP_DATA))) == len(_DROP_DATA)


def resume_input(connection: socket.SocketType) -> None:
    """End `pause_input`."""
    connection.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, bytes(4))
