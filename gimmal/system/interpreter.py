"""Starts a module in a new Python process, with the same interpreter and the same packages as this one."""

import os
import site
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

from gimmal.errors import ConfigError


def start_module(
    arguments: Sequence[str], output: IO[bytes] | int, *, stdin: int = subprocess.DEVNULL, **options: Any
) -> "subprocess.Popen[bytes]":
    """Start `python -m` with these arguments and `options` of `Popen`. Both of its streams go to `output`.

    It finds the packages on `sys.path`, as pex and Bazel need it. It does not get the variables `GIMMAL_...`, which
    configure the user's own nodes.

    Raises:
        ConfigError: the interpreter cannot be started.
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIMMAL_")}
    environment["PYTHONPATH"] = os.pathsep.join(_search_path())
    executable = _executable()
    if sys.platform == "win32" and options.get("start_new_session"):  # a hidden console has the same effect there
        options["creationflags"] = subprocess.CREATE_NO_WINDOW
    try:
        return subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [executable, "-P", "-m", *arguments],
            stdin=stdin,
            stdout=output,
            stderr=subprocess.STDOUT,
            env=environment,
            **options,
        )
    except OSError as error:
        text = f"cannot start a node with the Python interpreter {executable}: {error.strerror}"
        if getattr(sys, "frozen", False):
            text += ". A frozen application has no interpreter: run `gimmal node` beside it, and use `gimmal.connect`"
        raise ConfigError(text) from None


def _search_path() -> list[str]:
    """Return the `PYTHONPATH` of a new process.

    It has the standard library before the entries of `sys.path`. Otherwise a backport among the installed packages, or
    an `email.py` beside the user's script, would replace a module that the node needs.
    """
    root = str(Path(__file__).parents[2])
    own = [] if root in (*site.getsitepackages(), site.getusersitepackages()) else [root]
    given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    entries = [entry for entry in map(str, sys.path) if os.pathsep not in entry]
    standard = [sysconfig.get_path("stdlib"), *(entry for entry in entries if Path(entry).name == "lib-dynload")]
    # An empty entry stands for the current directory, whichever that is by now.
    return list(dict.fromkeys(os.path.abspath(entry) for entry in (*own, *given, *standard, *entries) if entry))


def _executable() -> str:
    """Return the interpreter. In a server that embeds Python, such as uWSGI, `sys.executable` may be that server."""
    if Path(sys.executable).name.lower().startswith(("python", "pypy")):
        return sys.executable
    return str(Path(sys.exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}"))
