"""Starts a module in a new Python process, with the same interpreter and the same gimmal as this one."""

import os
import site
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any


def start_module(arguments: Sequence[str], output: IO[bytes], **options: Any) -> "subprocess.Popen[bytes]":
    """Start `python -m` with these arguments and `options` of `Popen`. Both of its streams go to `output`.

    It imports nothing from the current directory, and does not get the variables `GIMMAL_...`, which configure the
    user's own nodes.
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIMMAL_")}
    search_path = [*filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    # PYTHONPATH precedes the standard library, which a backport among the installed packages would then replace.
    if (root := str(Path(__file__).parents[2])) not in (*site.getsitepackages(), site.getusersitepackages()):
        search_path.insert(0, root)
    environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, search_path))
    return subprocess.Popen(  # noqa: S603 - our own interpreter and module
        [_executable(), "-P", "-m", *arguments],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        env=environment,
        **options,
    )


def _executable() -> str:
    """Return the interpreter. In a server that embeds Python, such as uWSGI, `sys.executable` may be that server."""
    if Path(sys.executable).name.lower().startswith(("python", "pypy")):
        return sys.executable
    return str(Path(sys.exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}"))
