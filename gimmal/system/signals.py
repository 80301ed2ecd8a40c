"""The signals on which a node, a worker or a command stops in an orderly way."""

import os
import signal
import sys
from collections.abc import Callable


def stop_signals() -> list[signal.Signals]:
    """Return SIGTERM and SIGINT, and SIGHUP unless the process was started with it ignored, as by `nohup`.

    Windows has no SIGHUP, but a signal for Ctrl-Break.
    """
    if sys.platform == "win32":
        others = [signal.SIGBREAK]
    else:
        others = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGTERM, signal.SIGINT, *others]


def ignore_ctrl_break() -> None:
    """Leave Ctrl-Break to the parent process. Unlike Ctrl-C, it reaches all process groups of a console of Windows."""
    if sys.platform == "win32":
        signal.signal(signal.SIGBREAK, signal.SIG_IGN)


def terminate_self() -> None:
    """Send SIGTERM to this process. Any thread may call this."""
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGTERM)  # `os.kill` would run no handler
    else:
        os.kill(os.getpid(), signal.SIGTERM)


def call_after_fork(function: Callable[[], object]) -> None:
    """Call a function in each child process that this one forks. Windows cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)
