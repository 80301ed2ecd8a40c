"""Writes and syncs the log of a node, when `gimmal.node.log_schedule` says so.

Calls that may take long run in a thread, also those that create files. The event loop and the thread never use the log
at the same time. While the disk is full, the current call is repeated, and other writes wait.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from gimmal.node.clocks import read_clocks
from gimmal.node.config import ALWAYS, INTERVAL
from gimmal.node.log_files import DiskFull
from gimmal.node.log_schedule import LogCall, LogSchedule
from gimmal.node.replica_log import ReplicaLog
from gimmal.replication.disk_stream import DiskWrite
from gimmal.types import Instant

logger = logging.getLogger("gimmal.node")

RETRY_AFTER_S: Final = 1.0


class LogWorker:
    """Uses `log` from the running event loop.

    `on_stored` is called when the thread has stored all writes up to one, and `on_timed` with the seconds of each call.
    """

    def __init__(
        self,
        log: ReplicaLog,
        schedule: LogSchedule,
        on_stored: Callable[[int], None],
        on_timed: Callable[[float, Instant], None] = lambda took_s, now: None,
    ) -> None:
        self._log = log
        self._schedule = schedule
        self._on_stored = on_stored
        self._on_timed = on_timed
        self._thread = ThreadPoolExecutor(1, "log")
        self._timer: asyncio.TimerHandle | None = None
        self._cluster = b""
        self._is_closed = False

    def restore(
        self, cluster: bytes, on_loading: Callable[[int], None], on_restored: Callable[[ReplicaLog], None]
    ) -> None:
        """Restore the replicas in the thread. Call `write` only after `on_restored` was called.

        `on_loading` is called with the finished part in percent. An error stops the node.
        """
        loop = asyncio.get_running_loop()

        def on_done(done: asyncio.Future[None]) -> None:
            done.result()
            if not self._is_closed:
                on_restored(self._log)

        loop.run_in_executor(self._thread, self._restore, cluster, loop, on_loading).add_done_callback(on_done)

    def _restore(self, cluster: bytes, loop: asyncio.AbstractEventLoop, on_loading: Callable[[int], None]) -> None:
        started_s = read_clocks().seconds
        for percent in self._log.restore(cluster):
            if self._is_closed:
                return
            loop.call_soon_threadsafe(on_loading, percent)
        took_s = read_clocks().seconds - started_s
        logger.info("restored %d replicas from the disk in %.1f s", len(self._log.replicas), took_s)

    def write(self, cluster: bytes, write: DiskWrite) -> int:
        """Write messages, now or after the current call. Return the last write that is stored now, or 0 for none."""
        self._cluster = cluster
        self._schedule.add(write)
        return self._continue()

    def facts(self) -> dict[str, int | str]:
        """Return the part of the node's status that describes its log."""
        times_s = sorted(self._schedule.write_times_s) or [0.0]
        return {
            "fsync": ALWAYS if self._schedule.syncs_writes else INTERVAL,
            "disk_bytes": self._log.size_bytes(),
            "disk_free_bytes": self._log.space()[0],
            "disk_write_us": int(times_s[len(times_s) // 2] * 1e6),
            "disk_write_us_max": int(times_s[-1] * 1e6),
        }

    def close(self) -> None:
        """Wait for the current call, then sync and close the log. Writes that wait are dropped."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._thread.shutdown()
        self._log.close()

    def _continue(self) -> int:
        """Make the calls that are due. Return the last write that is stored now, or 0 for none."""
        stored = 0
        while (call := self._schedule.next_call(read_clocks().seconds)) is not None:
            if call.in_thread or self._log.creates_files(call.writes):
                self._execute_in_thread(call)
                return stored
            try:
                took_s = self._execute(call)
            except DiskFull as reason:
                self._on_full(call, reason)
                return stored
            stored = self._on_done(took_s)
        at_s = self._schedule.next_deadline()
        if self._timer is None and at_s < math.inf:
            delay_s = max(0.0, at_s - read_clocks().seconds)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)
        return stored

    def _execute_in_thread(self, call: LogCall) -> None:
        if not self._is_closed:
            done = asyncio.get_running_loop().run_in_executor(self._thread, self._execute, call)
            done.add_done_callback(partial(self._on_thread_done, call))

    def _execute(self, call: LogCall) -> float:
        """Make a call, and return how many seconds it took; 0 if it created files, which is slow on a fast disk too."""
        creates_files = self._log.creates_files(call.writes)
        started_s = read_clocks().seconds
        for write in call.writes:
            self._log.append(self._cluster, write)
        if call.syncs:
            self._log.sync()
        if not call.writes:
            self._log.confirm()
        return 0.0 if creates_files else read_clocks().seconds - started_s

    def _on_thread_done(self, call: LogCall, done: asyncio.Future[float]) -> None:
        reason = done.exception()
        if isinstance(reason, DiskFull):
            self._on_full(call, reason)
            return
        took_s = done.result()  # an error stops the node
        if not self._is_closed:
            stored = self._on_done(took_s)
            self._report(max(stored, self._continue()))

    def _on_done(self, took_s: float) -> int:
        now = read_clocks()
        self._on_timed(took_s, now)
        return self._schedule.on_done(took_s, now.seconds)

    def _on_full(self, call: LogCall, reason: DiskFull) -> None:
        logger.error("writes wait for disk space: %s", reason)
        asyncio.get_running_loop().call_later(RETRY_AFTER_S, self._execute_in_thread, call)

    def _on_timer(self) -> None:
        self._timer = None
        self._report(self._continue())

    def _report(self, stored: int) -> None:
        if stored:
            self._on_stored(stored)
