"""Opens the destination of a backup and the source of a restore: a file, a link, a device or a pipe."""

import mmap
import os
import secrets
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from gimmal.errors import GimmalError
from gimmal.system.calls import sync_file, sync_path
from gimmal.system.files import create_private, is_terminal

STANDARD_INPUT: Final = Path("/dev/stdin")
STANDARD_OUTPUT: Final = Path("/dev/stdout")


class BackupError(GimmalError):
    """A backup cannot be written, or a file is no complete backup that this version can read."""


def is_standard_output(path: Path) -> bool:
    """Return whether a path leads to the standard output of this process."""
    try:
        return path == STANDARD_OUTPUT or os.path.samestat(path.stat(), os.fstat(1))
    except OSError:
        return False


def is_replaced(path: Path) -> bool:
    """Return whether a backup to this `destination` would replace a file that has any content."""
    return not is_standard_output(path) and path.is_file() and path.stat().st_size > 0


@contextmanager
def destination(path: Path) -> Iterator[Callable[[bytes], object]]:
    """Return a context manager with the `write` of a backup. Links are followed.

    A file gets its name when it is complete and synced. Until then, an earlier one of this name stays. Standard output,
    devices and pipes are written directly.

    Raises:
        BackupError: the destination cannot be written, or is a terminal.
    """
    try:
        with _opened_for_writing(path) as file:
            if is_terminal(file):
                raise BackupError(f"cannot write backup {path}: it is a terminal. Redirect the output to a file")
            yield file.write
            _sync(file)
    except OSError as reason:
        raise BackupError(f"cannot write backup {path}: {reason.strerror}") from None


def _opened_for_writing(path: Path) -> AbstractContextManager[BinaryIO]:
    if is_standard_output(path):
        return open(1, "wb", closefd=False)  # a socket cannot be opened by its name
    if path.exists() and not path.is_file():
        return path.open("wb")
    return _replacement_of(Path(os.path.realpath(path)))


def _sync(file: BinaryIO) -> None:
    file.flush()
    mode = os.fstat(file.fileno()).st_mode
    if stat.S_ISREG(mode) or stat.S_ISBLK(mode):
        sync_file(file.fileno())


@contextmanager
def _replacement_of(path: Path) -> Iterator[BinaryIO]:
    # The name is chosen before the file exists, so that an interrupt at any point finds it.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        with open(create_private(temporary), "wb") as file:
            yield file
        temporary.replace(path)
    finally:
        if temporary.exists():
            temporary.unlink()
    sync_path(path.parent)


@contextmanager
def source(path: Path) -> Iterator[bytes]:
    """Return a context manager with the content of a backup, mapped into memory. Errors in it get the name of the file.

    The contents are at the end of a backup, and a restore reads it twice. So a pipe or a device is first copied into a
    temporary file without a name.

    Raises:
        BackupError: the source cannot be read, or is empty or a terminal.
    """
    try:
        with ExitStack() as stack:
            yield _mapped(path, stack)
    except BackupError as error:
        raise BackupError(f"cannot read backup {path}: {error}") from None


def _mapped(path: Path, stack: ExitStack) -> bytes:
    try:
        is_input = path == STANDARD_INPUT  # a socket cannot be opened by its name
        file: BinaryIO = stack.enter_context(open(0 if is_input else path, "rb", closefd=not is_input))  # noqa: SIM115
        if is_terminal(file):
            raise BackupError("it is a terminal. Redirect the input from a file")
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            file = _copy_of(file, stack)
        if not os.fstat(file.fileno()).st_size:
            raise BackupError("it is empty")
        data = stack.enter_context(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    except OSError as reason:
        raise BackupError(reason.strerror) from None
    return data  # type: ignore[return-value]  # it is read like bytes


def _copy_of(stream: BinaryIO, stack: ExitStack) -> BinaryIO:
    try:
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(stream, copy)
            return stack.enter_context(open(os.dup(copy.fileno()), "rb"))
    except OSError as reason:
        raise BackupError(
            f"it cannot be copied into a temporary file: {reason.strerror}. Set TMPDIR to a folder with enough space"
        ) from None
