"""Lets tests that watch the calls or the descriptors of a process run on macOS as on Linux."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from gimmal.system import calls
from gimmal.system.posix import fcntl

DATA_SYNC: Final = "fdatasync" if calls.IS_LINUX else "fsync"
"""The function in `os` with which gimmal syncs the content of a file, within `syncs_through_os`."""


@contextmanager
def syncs_through_os() -> Iterator[None]:
    """Let gimmal make each sync with a function in `os`, which a test can replace. On macOS, it would use `fcntl`."""
    with pytest.MonkeyPatch.context() as patch:
        if (full_sync := calls._F_FULLFSYNC) is not None:
            patch.setattr(os, "fsync", lambda descriptor: fcntl.fcntl(descriptor, full_sync))
            patch.setattr(calls, "_F_FULLFSYNC", None)
        yield


def count_descriptors() -> int:
    """Return how many descriptors this process has open."""
    return len(os.listdir("/dev/fd"))


def has_address(host: str) -> bool:
    """Return whether an IPv4 address is one of this machine. On macOS, loopback has only 127.0.0.1."""
    with socket.socket() as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True
