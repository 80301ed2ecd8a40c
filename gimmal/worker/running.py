"""The jobs that a process is running, in memory that outlives it. After a crash, the supervisor logs them.

A log line or a message at the start of each job would cost more than an empty job does.
"""

import mmap
import os
from typing import BinaryIO, Final

_ROW_BYTES: Final = 128
_TABLE_BYTES: Final = 4_096 * _ROW_BYTES
_EMPTY_ROW: Final = bytes(_ROW_BYTES)


class RunningJobs:
    """A table in a file of the supervisor. Each row is a text, padded with zeros. Any thread may use it."""

    def __init__(self, descriptor: int) -> None:
        os.ftruncate(descriptor, _TABLE_BYTES)
        self._memory = mmap.mmap(descriptor, _TABLE_BYTES)
        self._free = [slice(start, start + _ROW_BYTES) for start in range(0, _TABLE_BYTES, _ROW_BYTES)]

    def add(self, job: str) -> slice | None:
        """Note a job, and return its row. If all rows are in use, it stays unnamed."""
        try:
            row = self._free.pop()
        except IndexError:
            return None
        self._memory[row] = job.encode()[1 - _ROW_BYTES :].ljust(_ROW_BYTES, b"\0")
        return row

    def remove(self, row: slice | None) -> None:
        if row is not None:
            self._memory[row] = _EMPTY_ROW
            self._free.append(row)


def jobs_in(file: BinaryIO) -> list[str]:
    """Return the jobs that a process has left in its table."""
    file.seek(0)  # on Windows, `mmap` has moved the position that both processes share
    return sorted(text.decode(errors="replace") for text in file.read().split(b"\0") if text)
