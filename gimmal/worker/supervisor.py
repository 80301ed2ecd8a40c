"""The supervisor of `gimmal worker`: starts the worker processes, replaces those that exit, and stops them.

The supervisor imports no code of the application and opens no client, so no job can harm it. It has a socket to each
process. The process reports `STARTED` and `STOPPING` on it, and stops when it closes, so it never stays as an orphan.

The supervisor is often the first process of a container, so it also reaps the orphans that jobs leave. And it relays
the output of all processes, so that a log that nobody reads stops none of them.
"""

import json
import logging
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from gimmal.system.calls import open_anonymous_file
from gimmal.system.children import GroupLeader, handle_of, reap_orphans
from gimmal.system.stderr import Relay, relay_output
from gimmal.worker.running import jobs_in

logger = logging.getLogger("gimmal.worker")

STARTED: Final = b"+"
STOPPING: Final = b"-"
POLL_S: Final = 0.1
EXIT_WITHIN_S: Final = 10.0
"""How long a process may take to exit, after it has stopped waiting for its jobs."""

_PAUSE_MAX_S: Final = 5.0
"""Longer than the usual pauses, because each attempt starts a process that imports the application."""
_FAILED_STARTS_MAX: Final = 5  # for each process; an exit then shows the problem to systemd or Kubernetes
_STABLE_AFTER_S: Final = 30.0
_SAME_SIGNAL_WITHIN_S: Final = 0.5  # a wrapper such as `timeout` sends its signal to the process and to its group
_FORMATTER: Final = logging.Formatter("%(asctime)s %(levelname)s [%(process)d] %(message)s")


class Options(NamedTuple):
    """The arguments of `gimmal worker`."""

    target: str
    processes: int
    concurrency: int
    max_jobs: int | None
    only: list[str]
    excluded: list[str]
    shutdown_timeout_s: float
    is_quiet: bool


def configure_logging() -> None:
    """Write those records to standard error for which the application has no handler.

    A handler on the root logger would print twice what another logger handles, and would disable `basicConfig`.
    """
    logging.lastResort = logging.StreamHandler()
    logging.lastResort.setFormatter(_FORMATTER)
    if not logging.root.handlers and logging.root.level == logging.WARNING:
        logging.root.setLevel(logging.INFO)


def _dropped_notice(count: int) -> str:
    text = f"log lines dropped: {count}, because the output of the worker was not read in time"
    return _FORMATTER.format(logging.LogRecord(logger.name, logging.WARNING, "", 0, text, None, None))


class _Child:
    """A process in a group of its own, so that Ctrl-C does not interrupt the commands that its jobs run."""

    def __init__(self, options: Options, relays: Sequence[Relay]) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs, ExitStack() as on_failure:
            on_failure.enter_context(self._socket).settimeout(0)
            self.running = on_failure.enter_context(open_anonymous_file())
            handles = [handle_of(theirs), handle_of(self.running)]
            arguments = [*map(str, handles), json.dumps(relays), json.dumps(options)]
            for relay in relays:
                handles += relay.source, relay.original
            self._leader = GroupLeader(["-uP", "-m", "gimmal.worker.process", *arguments], handles)
            on_failure.pop_all()
        self.process = self._leader.process
        self.started_at = time.monotonic()
        self._reports = b""

    def has_reported(self, report: bytes) -> bool:
        with suppress(BlockingIOError, ConnectionError):  # Windows resets the connection of a process that exits
            self._reports += self._socket.recv(4096)
        return report in self._reports

    def terminate(self) -> None:
        """Ask the process to stop."""
        self._leader.terminate(self._socket)

    def kill(self) -> None:
        """Kill what is left of the process and of the commands that its jobs have started."""
        self._leader.kill_group()
        self._socket.close()
        self.running.close()


class Supervisor:
    """Keeps `options.processes` processes taking jobs."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._children: list[_Child] = []
        self._relays: list[Relay] = []
        self._signal_times: list[float] = []
        self._starts_left = 1  # that may fail in a row, while no process works
        self._pause_s = 0.0
        self._next_start_at = 0.0

    def run(self, stop_signals: Sequence[int]) -> bool:
        """Run until one of the signals arrives. Return False if the start has failed, or processes had to be killed."""
        self._relays = relay_output(_dropped_notice)
        configure_logging()
        for number in stop_signals:
            signal.signal(number, lambda *_: self._signal_times.append(time.monotonic()))
        try:
            while not self._signal_times:
                self._remove_exited()
                if self._starts_left <= 0:
                    self._stop(logging.ERROR, f"worker cannot start: {self._options.target}")
                    return False
                self._start_missing()
                self._pause()
            within = f"{self._options.shutdown_timeout_s:g} s"
            text = f"worker stopping: running jobs have {within} to finish, and a second signal kills them"
            return self._stop(logging.INFO, text)
        finally:
            for number in stop_signals:  # Python removes its handlers before it has exited
                signal.signal(number, signal.SIG_IGN)
            for child in self._children:
                child.kill()

    def _pause(self) -> None:
        time.sleep(POLL_S)
        reap_orphans(child.process for child in self._children)

    def _remove_exited(self) -> None:
        """Plan the next start. The pause before it doubles while processes crash early."""
        exited = [child for child in self._children if child.process.poll() is not None]
        self._starts_left -= len(exited)
        if any(child.has_reported(STARTED) for child in self._children):
            self._starts_left = _FAILED_STARTS_MAX * self._options.processes
        for child in exited:
            self._children.remove(child)
            status, jobs, now = child.process.returncode, jobs_in(child.running), time.monotonic()
            was_planned = status == 0 and child.has_reported(STOPPING)
            child.kill()
            cause = signal.strsignal(-status) if status < 0 else f"status {status}"
            running = f"; it was running {', '.join(jobs)}" if jobs else ""
            level = logging.INFO if was_planned else logging.ERROR
            logger.log(level, "process %d exited: %s%s", child.process.pid, cause, running)
            was_stable = was_planned or now - child.started_at > _STABLE_AFTER_S
            self._pause_s = 0.0 if was_stable else min(2 * self._pause_s + POLL_S, _PAUSE_MAX_S)
            self._next_start_at = now + self._pause_s

    def _start_missing(self) -> None:
        """Replace a process while it still finishes its jobs, but never run more than twice the wanted number."""
        wanted = self._options.processes
        stopping = sum(child.has_reported(STOPPING) for child in self._children)
        while len(self._children) < wanted + min(stopping, wanted) and time.monotonic() >= self._next_start_at:
            try:
                self._children.append(_Child(self._options, self._relays))
            except OSError as error:
                logger.error("cannot start a process: %s", error)
                self._starts_left -= 1
                self._next_start_at = time.monotonic() + _PAUSE_MAX_S

    def _stop(self, level: int, reason: str) -> bool:
        """Ask all processes to stop, and return whether they have exited in time and before a second signal."""
        began_at = time.monotonic()
        for child in self._children:
            child.terminate()
        logger.log(level, "%s", reason)  # only now, because a terminal can block
        while any(child.process.poll() is None for child in self._children):
            is_late = time.monotonic() > began_at + self._options.shutdown_timeout_s + EXIT_WITHIN_S
            if is_late or any(at > began_at + _SAME_SIGNAL_WITHIN_S for at in self._signal_times):
                logger.warning("killing the processes: their jobs will be delivered again")
                return False
            self._pause()
        return True
