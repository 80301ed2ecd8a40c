"""The portability layer: Linux system calls, each with a fallback for macOS. No other package depends on the system.

An alternative may be slower or less exact, but it keeps the guarantee for which the call exists.
`docs/reference/systems.md` has the differences.
"""

import errno
import mmap
import struct
import subprocess
import sys
from array import array
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, cast

from gimmal.system.linux import fcntl, os, select, selectors, socket, time
from gimmal.system.posix import IS_POSIX, resource, termios

IS_LINUX: Final[bool] = sys.platform == "linux"

# -- clock and machine --------------------------------------------------------------------------------------------

CLOCK_WITH_SLEEP: Final[int] = time.CLOCK_BOOTTIME if IS_LINUX else getattr(time, "CLOCK_MONOTONIC", 0)
"""A clock that continues while the machine sleeps. On macOS, CLOCK_MONOTONIC does; `time.monotonic` does on neither."""


def read_boot_id() -> str:
    """Return the id that the kernel has chosen when the machine was started, or an empty text."""
    try:
        if IS_LINUX:
            return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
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


def open_anonymous_file() -> BinaryIO:
    """Return an empty file without a name. On Linux it is in memory, so it also works in a read-only container."""
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("gimmal"), "r+b")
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
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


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
    """Extend a file to a size, and let it occupy that much of the disk."""
    if IS_LINUX:
        os.posix_fallocate(descriptor, 0, size_bytes)
        return
    while (position := os.fstat(descriptor).st_size) < size_bytes:
        os.pwrite(descriptor, os.urandom(size_bytes - position), position)  # a file system may compress zeros


def bypass_cache(descriptor: int) -> None:
    """Ask that the next reads of a file come from the disk."""
    if IS_LINUX:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    elif _F_NOCACHE is not None:
        fcntl.fcntl(descriptor, _F_NOCACHE, 1)


# -- processes ----------------------------------------------------------------------------------------------------

_PR_SET_THP_DISABLE: Final = 41
_TIMER_ABSTIME: Final = 1
_OPEN_MAX: Final = 10_240
_WINDOWS_FILES_MAX: Final = 8_192  # a constant of its C library
_POLL_S: Final = 0.01


def avoid_huge_pages() -> None:
    """Turn off transparent huge pages for this process. Many distributions of Linux use them for all memory.

    libzmq allocates a whole frame when it has read its length. With huge pages, the first byte of each takes 2 MiB.
    """
    if IS_LINUX:
        import ctypes  # noqa: PLC0415 - clients do not need it

        _libc().prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def wait_for_cpu_time(cpu_s: float) -> None:
    """Sleep until `time.process_time` has reached a value, by the work of other threads.

    It may return earlier: after a signal, and at once on a system without such timers.
    """
    if IS_LINUX and time.process_time() < cpu_s:
        until = struct.pack("ll", *divmod(int(cpu_s * 1e9), 10**9))  # struct timespec
        _libc().clock_nanosleep(time.CLOCK_PROCESS_CPUTIME_ID, _TIMER_ABSTIME, until, None)


@cache
def _libc() -> Any:
    import ctypes  # noqa: PLC0415 - clients do not need it

    return ctypes.CDLL(None)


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
    """Reads the memory and the descriptors of this process, also when it cannot open another file."""

    def __init__(self) -> None:
        self._files = {name: os.open(f"/proc/self/{name}", os.O_RDONLY) for name in ("statm", "status") if IS_LINUX}

    def resident_bytes(self) -> int:
        """Return the resident memory. The alternative is its peak, which shows only growth beyond an earlier one."""
        if IS_LINUX:
            return int(os.pread(self._files["statm"], 64, 0).split()[1]) * mmap.PAGESIZE
        return int(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)  # macOS counts bytes

    def descriptors(self) -> Iterable[int]:
        """Return numbers among which are all open descriptors."""
        if IS_LINUX:
            return range(int(os.pread(self._files["status"], 4_096, 0).partition(b"FDSize:")[2].split()[0]))
        try:
            return [int(name) for name in os.listdir("/dev/fd")]
        except OSError:  # all are open
            return range(resource.getrlimit(resource.RLIMIT_NOFILE)[0])

    def close(self) -> None:
        """Close the descriptors that this object uses."""
        for descriptor in self._files.values():
            os.close(descriptor)


def epoll_of(selector: selectors.DefaultSelector) -> "select.epoll | None":
    """Return the epoll of a selector, which waits for the same descriptors in less time; None on macOS. Close both."""
    return select.epoll.fromfd(os.dup(selector.fileno())) if IS_LINUX else None


# -- TCP connections ----------------------------------------------------------------------------------------------

_SO_COOKIE: Final = 57
_TCP_INFO: Final = struct.Struct("=44xI4xI64xQQ")
"""Of `struct tcp_info` in linux/tcp.h: milliseconds since data was sent and received; bytes acknowledged, received."""

_SO_NWRITE: Final = 0x1024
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
    if IS_LINUX:
        return bytes(connection.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, 8))
    return repr((connection.getsockname(), connection.getpeername())).encode()


def read_traffic(connection: socket.SocketType) -> Traffic:
    """Return the counters of a connection. Raises OSError if it is no TCP socket."""
    if IS_LINUX:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        sent_ms, received_ms, sent_bytes, received_bytes = _TCP_INFO.unpack(info)
        return Traffic(cookie_of(connection), min(sent_ms, received_ms) / 1000, sent_bytes, received_bytes)
    info = connection.getsockopt(socket.IPPROTO_TCP, _TCP_CONNECTION_INFO, _CONNECTION_INFO.size)
    return Traffic(cookie_of(connection), None, *_CONNECTION_INFO.unpack(info))


def unsent_bytes(descriptor: int) -> int:
    """Return how much waits in the send buffer of a connection; 0 if it has ended."""
    try:
        if IS_LINUX:
            return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            return int(connection.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
    except OSError:
        return 0


class Arrivals:
    """Reports the connections that may have received data, although another thread reads them."""

    def __init__(self) -> None:
        self._epoll = select.epoll() if IS_LINUX else None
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


CAN_PAUSE_INPUT: Final = IS_LINUX
"""Whether `pause_input` exists. Without it, a caller has to end the connection."""

_SO_ATTACH_FILTER: Final = 26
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


def resume_input(connection: socket.SocketType) -> None:
    """End `pause_input`."""
    connection.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, bytes(4))
