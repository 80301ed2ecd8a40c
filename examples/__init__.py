"""Complete programs that use gimmal: see `README.md`. They share the address of the store, and a way to start."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

URL = os.environ.setdefault("GIMMAL_URL", f"gimmal://{Path('state').resolve()}")
"""A cluster, or by default the store of `gimmal.open("state")`."""

PORT = os.environ.get("PORT", "8000")


def run_together(*commands: str) -> None:
    """Run `python -m COMMAND` for each command, until one ends, or until Ctrl-C or SIGTERM."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # In sessions of their own, the processes get one signal from here, and no second one from the terminal.
    processes = [subprocess.Popen([sys.executable, "-m", *one.split()], start_new_session=True) for one in commands]
    with contextlib.suppress(KeyboardInterrupt):
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
    for process in processes:
        process.terminate()
    for process in processes:
        process.wait()
