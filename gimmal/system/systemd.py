"""The two protocols of systemd that a service needs: notifications of its state, and log levels for the journal.

The manual pages sd_notify(3) and sd-daemon(3) describe them.
"""

import logging
import os
import sys
from contextlib import suppress
from typing import Final

from gimmal.system.posix import socket
from gimmal.system.stderr import unblock_stderr

_PRIORITY_BY_LEVEL: Final = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
_DEBUG_PRIORITY: Final = 7


def notify(address: str, text: str) -> None:
    """Send a notification to the address in NOTIFY_SOCKET. It is lost if systemd is busy, so callers repeat it."""
    path = f"\0{address[1:]}" if address.startswith("@") else address
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(text.encode(errors="replace"), socket.MSG_DONTWAIT, path)


def log_to_stderr(level: int | str = logging.WARNING) -> None:
    """Set up the logging of a server, which never waits for the reader of its log.

    Lines begin with their time and level, unless the journal stores these.
    """
    line = "%(name)s: %(message)s"
    plain = logging.Formatter(f"%(asctime)s %(levelname)s {line}")
    formatter = _JournalFormatter(line) if _is_stderr_the_journal() else plain

    def dropped_notice(count: int) -> str:
        text = f"log lines dropped: {count}, because standard error was not read in time"
        return formatter.format(logging.LogRecord("gimmal", logging.WARNING, "", 0, text, None, None))

    unblock_stderr(dropped_notice)
    handler = logging.StreamHandler()
    handler.setFormatter(formatter)
    logging.basicConfig(level=level, handlers=[handler])


def _is_stderr_the_journal() -> bool:
    """The variable alone is no proof, because a child process inherits it also if its output goes to a file."""
    try:
        stream = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError, AttributeError):  # it is closed, or is no file
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"


class _JournalFormatter(logging.Formatter):
    """Puts the priority before each line, because the journal stores the lines of a traceback one by one."""

    def format(self, record: logging.LogRecord) -> str:
        priority = next((one for level, one in _PRIORITY_BY_LEVEL.items() if record.levelno >= level), _DEBUG_PRIORITY)
        return "\n".join(f"<{priority}>{line}" for line in super().format(record).split("\n"))
