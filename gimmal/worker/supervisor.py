"""The supervisor of `gimmal worker`: starts the worker processes, replaces those that exit, and stops them.

The supervisor imports no code of the application and opens no client, so no job can harm it. It has a socket to each
process. The process reports `STARTED` and `STOPPING` on it, and stops when it closes, so it never stays as an orphan.
"""

import json
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

logger = logging.getLogger("gimmal.worker")

STARTED: Final = b"+"
STOPPING: Final = b"-"
POLL_S: Final = 0.1
EXIT_WITHIN_S: Final = 10.0
"""How long a process may take to exit, after it has stopped waiting for its jobs."""

_PAUSE_MAX_S: Final = 5.0
_STABLE_AFTER_S: Final = 30.0
_SAME_SIGNAL_WITHIN_S: Final = 0.5  # a wrapper such as `timeout` sends its signal to the process and to its group


class Options(NamedTuple):
    """The arguments of `gimmal worker`."""

    target: str
    processes: int
    concurrency: int
    only: list[str]
    shutdown_timeout_s: float
    is_quiet: bool


def configure_logging() -> None:
    """Log to standard error, unless the application has configured logging itself."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s [%(process)d] %(message)s")


class _Child:
    """A process in a group of its own, so that Ctrl-C does not interrupt the commands that its jobs run."""

    def __init__(self, options: Options) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs:
            self.process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [sys.executable, "-uP", "-m", "gimmal.worker.process", str(theirs.fileno()), json.dumps(options)],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                process_group=0,
            )
        self.started_at = time.monotonic()
        self._reports = b""

    def has_reported(self, report: bytes) -> bool:
        with suppress(BlockingIOError):
            self._reports += self._socket.recv(4096, socket.MSG_DONTWAIT)
        return report in self._reports

    def kill(self) -> None:
        """Kill what is left of the process and of the commands that its jobs have started."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self._socket.close()


class Supervisor:
    """Keeps `options.processes` processes taking jobs."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._children: list[_Child] = []
        self._signal_times: list[float] = []
        self._has_started = False
        self._pause_s = 0.0
        self._next_start_at = 0.0

    def run(self, stop_signals: Sequence[int]) -> bool:
        """Run until one of the signals arrives. Return False if the start has failed, or processes had to be killed."""
        configure_logging()
        for number in stop_signals:
            signal.signal(number, lambda *_: self._signal_times.append(time.monotonic()))
        try:
            while not self._signal_times:
                if self._remove_exited() and not self._has_started:
                    logger.error("worker cannot start: %s", self._options.target)
                    self._stop()
                    return False
                self._start_missing()
                time.sleep(POLL_S)
            text = "worker stopping: running jobs have %g s to finish, and a second signal kills them"
            logger.info(text, self._options.shutdown_timeout_s)
            return self._stop()
        finally:
            for number in stop_signals:  # Python removes its handlers before it has exited
                signal.signal(number, signal.SIG_IGN)
            for child in self._children:
                child.kill()

    def _remove_exited(self) -> bool:
        """Return whether a process has exited. The pause before the next start doubles while processes exit early."""
        exited = [child for child in self._children if child.process.poll() is not None]
        self._has_started |= any(child.has_reported(STARTED) for child in self._children)
        for child in exited:
            self._children.remove(child)
            child.kill()
            status, now = child.process.returncode, time.monotonic()
            cause = signal.strsignal(-status) if status < 0 else f"status {status}"
            logger.log(logging.ERROR if status else logging.INFO, "process %d exited: %s", child.process.pid, cause)
            was_stable = now - child.started_at > _STABLE_AFTER_S
            self._pause_s = 0.0 if was_stable else min(2 * self._pause_s + POLL_S, _PAUSE_MAX_S)
            self._next_start_at = now + self._pause_s
        return bool(exited)

    def _start_missing(self) -> None:
        """Replace a process while it still finishes its jobs, but never run more than twice the wanted number."""
        wanted = self._options.processes
        stopping = sum(child.has_reported(STOPPING) for child in self._children)
        while len(self._children) < wanted + min(stopping, wanted) and time.monotonic() >= self._next_start_at:
            try:
                self._children.append(_Child(self._options))
            except OSError as error:
                logger.error("cannot start a process, retrying: %s", error)
                self._next_start_at = time.monotonic() + _PAUSE_MAX_S

    def _stop(self) -> bool:
        """Ask all processes to stop, and return whether they have exited in time and before a second signal."""
        began_at = time.monotonic()
        for child in self._children:
            child.process.terminate()
        while any(child.process.poll() is None for child in self._children):
            is_late = time.monotonic() > began_at + self._options.shutdown_timeout_s + EXIT_WITHIN_S
            if is_late or any(at > began_at + _SAME_SIGNAL_WITHIN_S for at in self._signal_times):
                logger.warning("killing the processes: their jobs will be delivered again")
                return False
            time.sleep(POLL_S)
        return True
