"""Shared memory between the processes of one account, with a flag that tells whether its creator is alive.

The memory is a sealed memfd rather than a file. Nobody can delete or truncate it, and it needs no disk. So an access
never raises SIGBUS. Other processes find it by its name, among the descriptors of its creator.
"""

import errno
import mmap
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from gimmal.system.calls import CLOCK_WITH_SLEEP, IS_LINUX, create_memfd
from gimmal.system.linux import fcntl, os, time
from gimmal.system.signals import call_after_fork

CAN_SHARE_MEMORY: Final[bool] = IS_LINUX and os.uname().machine == "x86_64" and sys.maxsize > 2**32
"""Python has no memory barriers. Only on x86-64 do all cores see the stores of a process in order without them."""

# From linux/fcntl.h. A Python without `os.memfd_create` lacks these too.
_F_ADD_SEALS: Final = 1033
_F_GET_SEALS: Final = 1034
_F_SEAL_SEAL: Final = 0x1
_F_SEAL_SHRINK: Final = 0x2
_F_SEAL_GROW: Final = 0x4
_F_SEAL_FUTURE_WRITE: Final = 0x10  # since Linux 5.1
_PTHREAD_PROCESS_SHARED: Final = 1
_PTHREAD_MUTEX_ROBUST: Final = 1
_SYS_GET_ROBUST_LIST: Final = 274

# A mapping closes its descriptor when it is freed. A daemon closes all that it has inherited, and their numbers then
# belong to other files. So a child process never frees the mappings of its parent.
_attached: Final[weakref.WeakSet[mmap.mmap]] = weakref.WeakSet()
_inherited: Final[set[mmap.mmap]] = set()
call_after_fork(lambda: _inherited.update(_attached))


def create(name: str, size_bytes: int, *, reserve_bytes: int = 0, others_may_write: bool = False) -> mmap.mmap:
    """Return new memory that is filled with zeros. Its last `reserve_bytes` are not allocated yet. Raises OSError."""
    descriptor = create_memfd(_full_name(name))
    try:
        os.ftruncate(descriptor, size_bytes)
        os.posix_fallocate(descriptor, 0, size_bytes - reserve_bytes)  # a lack is an error now, and not a signal later
        memory = mmap.mmap(descriptor, size_bytes)  # it keeps a duplicate of the descriptor
        seals = _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL
        fcntl.fcntl(descriptor, _F_ADD_SEALS, seals if others_may_write else seals | _F_SEAL_FUTURE_WRITE)
        return memory
    finally:
        os.close(descriptor)


def path_of(pid: int, name: str) -> str:
    """Return a path that leads to the memory of a process. Raises OSError."""
    wanted = _link_of(name)
    with os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # it was closed meanwhile
                if os.readlink(entry) == wanted:
                    return str(entry.path)
    raise FileNotFoundError(errno.ENOENT, f"process {pid} shares no memory with the name {name}")


def attach(pid: int, name: str, size_bytes: int, *, writes: bool = False) -> mmap.mmap:
    """Map the memory that a process has created. Raises OSError."""
    descriptor = os.open(path_of(pid, name), (os.O_RDWR if writes else os.O_RDONLY) | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        found = os.fstat(descriptor)
        if (
            os.readlink(f"/proc/self/fd/{descriptor}") != _link_of(name)  # the path may lead elsewhere by now
            or not fcntl.fcntl(descriptor, _F_GET_SEALS) & _F_SEAL_SHRINK
            or (found.st_uid, found.st_size) != (os.geteuid(), size_bytes)
        ):
            raise OSError(errno.EINVAL, f"the memory {name} of process {pid} has another owner, size or seal")
        memory = mmap.mmap(descriptor, size_bytes, access=mmap.ACCESS_WRITE if writes else mmap.ACCESS_READ)
        _attached.add(memory)
        return memory
    finally:
        os.close(descriptor)


def _full_name(name: str) -> str:
    """Add the time namespace and an unusual clock to a name. Processes with others would misread the times."""
    if CLOCK_WITH_SLEEP == time.CLOCK_MONOTONIC:
        name += "-monotonic"
    try:
        return f"{name}-{os.stat('/proc/self/ns/time').st_ino}"
    except FileNotFoundError:  # the kernel has no such namespaces
        return name


def _link_of(name: str) -> str:
    return f"/memfd:{_full_name(name)} (deleted)"


@contextmanager
def owning(memory: mmap.mmap) -> Iterator[None]:
    """Hold a robust mutex in the first 64 bytes of the memory. Raises OSError.

    The first eight bytes name the owner. They change at the end of the block, or when this thread ends. The kernel does
    that even after SIGKILL, and before it releases the file locks of the process.
    """
    import ctypes  # noqa: PLC0415 - clients do not need it

    def call(function: str, *arguments: object) -> None:
        if code := getattr(libc, function)(*arguments) if hasattr(libc, function) else errno.ENOSYS:
            raise OSError(code, f"{function}: {os.strerror(code)}")

    libc = ctypes.CDLL(None)
    mutex, attributes = ctypes.byref(ctypes.c_char.from_buffer(memory)), ctypes.byref(ctypes.c_uint64())
    call("pthread_mutexattr_init", attributes)
    call("pthread_mutexattr_setpshared", attributes, _PTHREAD_PROCESS_SHARED)
    call("pthread_mutexattr_setrobust", attributes, _PTHREAD_MUTEX_ROBUST)
    call("pthread_mutex_init", mutex, attributes)
    call("pthread_mutex_lock", mutex)
    try:
        # glibc does not notice if an emulator or a sandbox has refused its list of the mutexes that a thread holds.
        head, head_bytes = ctypes.c_void_p(), ctypes.c_size_t()
        if libc.syscall(_SYS_GET_ROBUST_LIST, 0, ctypes.byref(head), ctypes.byref(head_bytes)) or not head.value:
            raise OSError(errno.ENOSYS, "this system does not release the mutexes of a process that is killed")
        yield
    finally:
        libc.pthread_mutex_unlock(mutex)
