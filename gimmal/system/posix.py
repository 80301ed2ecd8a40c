"""The boundary between the code that runs everywhere, and the code that needs Linux, macOS or another POSIX system.

Nodes, local stores and the gateway need POSIX, because their guarantees rest on its file locks, syncs and signals.
Each of their entry points calls `require_posix`.

Their modules still have to load on Windows, because clients and commands import them. So a module that uses a name
which Windows lacks takes the standard module from here: `from gimmal.system.posix import fcntl, os`. On POSIX, these
are the standard modules with their types. On Windows they have no types, and those that do not exist there are None.
`mypy --platform win32` therefore reports each such name in all other code.
"""

import sys
from importlib import import_module
from typing import Any, Final

from gimmal.errors import ConfigError

__all__ = [
    "IS_POSIX",
    "fcntl",
    "os",
    "require_posix",
    "resource",
    "select",
    "signal",
    "socket",
    "time",
]

IS_POSIX: Final[bool] = sys.platform != "win32"

if sys.platform == "win32":
    os: Any = import_module("os")
    select: Any = import_module("select")
    signal: Any = import_module("signal")
    socket: Any = import_module("socket")
    time: Any = import_module("time")
    fcntl: Any = None
    resource: Any = None
else:
    import fcntl
    import os
    import resource
    import select
    import signal
    import socket
    import time


def require_posix(operation: str) -> None:
    """Raise ConfigError on Windows. `operation` completes the words "cannot ...", for example "run a node"."""
    if not IS_POSIX:
        raise ConfigError(
            f"cannot {operation} on Windows, where only clients and workers run. Start a cluster in Docker with "
            "`docker compose up -d --build` in the folder `compose` of gimmal's source, and connect to it. Or use WSL"
        )
