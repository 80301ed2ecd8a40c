"""The standard modules for the code in this package that calls what only Linux has, after a check at run time.

A type checker cannot follow such a check. So these modules have their types only on Linux, as those in `posix` have
them only on POSIX. `mypy --platform darwin` therefore reports each name of Linux in all other code.
"""

import sys
from importlib import import_module
from typing import Any

from gimmal.system import posix

__all__ = ["fcntl", "os", "select", "selectors", "socket", "time"]

if sys.platform == "linux":
    import selectors

    from gimmal.system.posix import fcntl, os, select, socket, time
else:
    fcntl: Any = posix.fcntl
    os: Any = posix.os
    select: Any = posix.select
    selectors: Any = import_module("selectors")
    socket: Any = posix.socket
    time: Any = posix.time
