"""Stops a process in order, as its user would: with SIGTERM, or on Windows with Ctrl-C in its console."""

import signal
import subprocess
import sys
from typing import Final

KILL: Final[int] = getattr(signal, "SIGKILL", 9)
"""With this number, `os.kill` kills a process at once. On Windows, it becomes the exit status."""

OWN_CONSOLE: Final[int] = getattr(subprocess, "CREATE_NO_WINDOW", 0)
"""The `creationflags` that `ask_to_stop` needs. On Windows, they give a process a console without a window."""

# A process can send Ctrl-C only to its own console, so another process has to join that of the target.
_PRESS_CTRL_C: Final = """
import ctypes, sys
kernel = ctypes.WinDLL("kernel32")
kernel.FreeConsole()
if kernel.AttachConsole(int(sys.argv[1])):
    kernel.SetConsoleCtrlHandler(None, True)
    assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""


def ask_to_stop(process: "subprocess.Popen[bytes]") -> None:
    """Send SIGTERM to a process, or Ctrl-C to all processes of its console, unless it has exited."""
    if sys.platform == "win32":
        subprocess.run([sys.executable, "-S", "-c", _PRESS_CTRL_C, str(process.pid)], check=True)
    else:
        process.terminate()
