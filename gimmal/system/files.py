"""Creates files with the right permissions, and prepares the standard streams, on POSIX and on Windows."""

import errno
import io
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from gimmal.system.posix import IS_POSIX, fcntl


def create_private(path: Path) -> int:
    """Create a file that other accounts cannot access, and return its descriptor for writing.

    It has the mode 0600. Windows ignores modes, so there it gets an access control list instead.

    Raises:
        OSError: it cannot be created; FileExistsError if it exists.
    """
    if sys.platform == "win32":
        from gimmal.system.windows import create_private_file  # noqa: PLC0415 - clients do not need it

        return create_private_file(str(path))
    else:
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)


def copy_owner(source: Path, target: Path) -> None:
    """Give a file the owner and the group of another, if that exists. Only root can, and not on Windows."""
    if sys.platform != "win32":
        with suppress(FileNotFoundError, PermissionError):
            found = source.stat()
            os.chown(target, found.st_uid, found.st_gid)


def keep_from_cleaners(directory: int) -> None:
    """Tell cleaners of temporary files to skip a directory and all that is in it, while this descriptor is open.

    `systemd-tmpfiles` skips a directory that has a lock. The lock is shared, and an error is ignored: a node has to
    start also if another program has locked the directory.
    """
    with suppress(OSError):
        fcntl.flock(directory, fcntl.LOCK_SH | fcntl.LOCK_NB)


def use_utf8_output() -> None:
    """Let standard output and standard error write the same bytes on Windows as elsewhere.

    There Python converts line ends, and uses a code page for pipes and files, which lacks most characters.
    PYTHONIOENCODING still chooses another encoding.
    """
    if not IS_POSIX:
        encoding = None if os.environ.get("PYTHONIOENCODING") else "utf-8"
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding=encoding, errors=stream.errors, newline="\n")


def is_terminal(stream: IO[Any] | None) -> bool:
    """Return whether a stream is a terminal. On Windows, `isatty` alone is also true for the null device.

    A standard stream is None if the process was started without it.
    """
    if stream is None or not stream.isatty():
        return False
    if sys.platform == "win32":
        from gimmal.system.windows import is_console  # noqa: PLC0415 - clients do not need it

        return is_console(stream.fileno())
    else:
        return True


def is_broken_pipe(error: OSError) -> bool:
    """Return whether a write has failed because its reader has exited. Windows reports that as an invalid argument."""
    is_invalid_write = error.errno == errno.EINVAL and error.filename is None and not getattr(error, "winerror", None)
    return isinstance(error, BrokenPipeError) or (not IS_POSIX and is_invalid_write)
