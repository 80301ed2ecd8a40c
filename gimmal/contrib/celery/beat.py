"""A scheduler for `celery beat` of which several processes may run. No time of an entry is sent twice.

One process holds a lock and sends the tasks. The others wait for the lock. The last run of each entry is a key, so the
next holder continues where the one before has ended.

The holder sends a task first, and stores the run afterwards. If it ends or loses the lock in between, the next one
sends the task again. Both derive the task's id and its `dedup_id` from the entry and its last run, so the queue adds it
once.
"""

import logging
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from typing import Any, Final
from uuid import UUID

from celery import beat

import gimmal
from gimmal.contrib.celery import deduplication
from gimmal.contrib.prefetch import TRANSIENT_ERRORS
from gimmal.errors import GimmalError, StaleLease
from gimmal.timing.backoff import SLOW_RETRY_S

logger = logging.getLogger(__name__)

_LEASE_S: Final = 10.0


class Scheduler(beat.Scheduler):
    """The scheduler for `beat_scheduler = "gimmal.contrib.celery.beat:Scheduler"`. gimmal must be the broker."""

    _is_active = False

    @cached_property
    def _db(self) -> gimmal.Client:
        return gimmal.shared(self.app.conf.broker_write_url)

    @cached_property
    def _prefix(self) -> str:
        return f"{self.app.conf.broker_transport_options.get('global_keyprefix') or ''}celery-beat"

    @cached_property
    def _lock(self) -> gimmal.Lock:
        return self._db.lock(self._prefix, lease=_LEASE_S)

    def tick(self, *_: Any, **__: Any) -> float:
        """Send a task that is due if this process has the lock; return the seconds until the next call."""
        try:
            if self._is_active:
                self._lock.extend()
            elif self._lock.acquire(timeout=SLOW_RETRY_S):
                self._is_active = True  # first, so that the lock is released after an error
                self._take_over()
            else:
                return 0.0
            return min(float(super().tick()), _LEASE_S / 3)
        except (StaleLease, *TRANSIENT_ERRORS) as error:
            logger.warning("beat: waiting for the lock again: %s", error)
            self._release()
            return SLOW_RETRY_S

    def _take_over(self) -> None:
        """Continue after the stored runs. A new entry counts from now, in all processes."""
        for entry in self.schedule.values():
            self._db.set(self._key_of(entry), _ms_of(entry.default_now()), nx=True)
            entry.last_run_at = datetime.fromtimestamp(self._db.get(self._key_of(entry)) / 1000, self.app.timezone)
        self._heap = None
        logger.info("beat: acquired the lock, sending tasks")

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send the task for the time after the last run of an entry, and store this run."""
        key = self._key_of(entry)
        last_ms, version = self._db.get_versioned(key) or (None, 0)
        if last_ms != _ms_of(entry.last_run_at):
            raise StaleLease(f"another process has run {entry.name!r}")
        with deduplication.repeatable(f"{key} {last_ms}".encode()):
            options = {"task_id": str(UUID(bytes=deduplication.id_for("task"), version=4)), **entry.options}
            super().apply_entry(self.Entry(**dict(entry, options=options)), producer)
        self._db.set(key, _ms_of(self.schedule[entry.name].last_run_at), if_version=version)

    def close(self) -> None:
        """Release the lock, so that another process continues at once."""
        self._release()
        super().close()

    def _release(self) -> None:
        if self._is_active:
            self._is_active = False
            with suppress(GimmalError):  # its lease ends it
                self._lock.release()

    def _key_of(self, entry: Any) -> str:
        return f"{self._prefix}:{entry.name}"


def _ms_of(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)
