"""Fork safety: keeps state, such as connections, that a child process must create anew instead of inheriting it.

The process id decides. A hook of `os.register_at_fork` is not enough: uWSGI forks in C, and runs none.
"""

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerProcess(Generic[T]):
    """One value for each process, which `create` returns at the first use. Any thread may use it.

    It has no lock, because a child may inherit a locked one. So two threads may call `create`; both get the same value.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._value_by_pid: dict[int, T] = {}
        self._inherited: list[T | None] = []  # kept, since their destructors would use sockets of the parent

    def get(self) -> T:
        """Return the value of this process."""
        pid = os.getpid()
        if pid not in self._value_by_pid:
            for other in self._value_by_pid.copy().keys() - {pid}:  # a later child may get the id of an ended parent
                self._inherited.append(self._value_by_pid.pop(other, None))
            self._value_by_pid.setdefault(pid, self._create())
        return self._value_by_pid[pid]
