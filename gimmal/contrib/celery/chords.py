"""Collects the parts of a chord, and selects the worker that finishes it. Each step can be repeated at any time.

A run is one application of a chord. Its parts are in numbered slots. The counter of the slots starts at a number that
identifies the run, so one `incr` returns both, and a late task of an earlier run cannot overwrite a slot.

A task takes a slot, fills it, and reads the counter. A repeated task fills a second slot, and a lost worker leaves an
empty one. So the counter only says when to read all slots. Their distinct tasks decide whether the run is complete.

| key | value |
|---|---|
| `count` | the number of the last slot that was taken |
| `NUMBER` | a slot: a `Part` |
| `RUN.size` | the number of tasks in the header; Celery stores it before it sends the last one |
| `RUN.shape` | the task ids of a header with nested groups, as nested lists |
| `RUN.due` | a count below which the run cannot be complete, according to the last reader of the slots |
| `RUN.renewed` | exists while all keys have at least `ttl_s` left |
| `RUN.claim` | exists while a worker finishes the run; the others wait, and take over when it expires |
| `RUN.finished` | exists when the body was sent, or has failed; all other keys but `count` are deleted then |
"""

import time
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from gimmal import Client
from gimmal.contrib.celery import deduplication

_SLOTS_MAX: Final = 2**32
_RUNS_MAX: Final = 2**31
_BATCH_MAX: Final = 1000
_CLAIM_S: Final = 10.0
_CLAIM_POLL_S: Final = 0.02


class Part(NamedTuple):
    """The encoded outcome of a task. With a `place` it has none, and announces a task that was added to the chord.

    A repeated task adds another task id for the same place. The first of them that ends counts.
    """

    task_id: str
    position: int | None = None
    outcome: str | bytes | None = None
    place: str | None = None


class Header(NamedTuple):
    """The parts of a complete run in the order in which they ended, and its shape if it has nested groups."""

    parts: list[Part]
    shape: list[Any] | None


class Chord:
    """The keys that start with `prefix`. They stay for `ttl_s` after the last part, and at most twice as long."""

    def __init__(self, db: Client, prefix: bytes, ttl_s: float | None) -> None:
        self._db = db
        self._prefix = prefix
        self._ttl_s = ttl_s
        self._key_ttl_s = ttl_s and 2 * ttl_s
        self._count = prefix + b"count"

    def new_run(self) -> int:
        """Return the number for a run. If this chord is the body of another, each repetition gets the same."""
        return int.from_bytes(deduplication.id_for(repr(self._prefix))) % _RUNS_MAX * _SLOTS_MAX

    def start(self, run: int, shape: list[Any] | None) -> None:
        """Make a run the current one."""
        self._db.set(self._key(run, "renewed"), 1, ttl=self._ttl_s, nx=True)
        if shape is not None:
            self._db.set(self._key(run, "shape"), shape, ttl=self._key_ttl_s)
        while True:
            count, version = self._db.get_versioned(self._count) or (None, 0)
            if count is not None and _run_of(count) == run:
                return
            if self._db.set(self._count, run, ttl=self._key_ttl_s, if_version=version):
                return

    def set_size(self, size: int) -> None:
        """Store the number of tasks in the header."""
        self._db.set(self._key(_run_of(self._db.get(self._count, 0)), "size"), size, ttl=self._key_ttl_s)

    def add(self, part: Part) -> int:
        """Store a part in a new slot, and return its run."""
        slot = self._db.incr(self._count, ttl=self._key_ttl_s)
        self._db.set(self._slot_key(slot), list(part), ttl=self._key_ttl_s)
        return _run_of(slot)

    def claim(self, run: int) -> Header | None:
        """Return the header if the run is complete, and the caller has to finish it."""
        keys = [self._count, *(self._key(run, name) for name in ("size", "due", "renewed", "finished"))]
        count, size, due, is_renewed, is_finished = map(self._db.get_many(keys).get, keys)
        if count is None or _run_of(count) != run:  # the tasks of the later run finish the chord
            return None
        if is_finished:
            self._delete(run, count)
            return None
        if not is_renewed:
            self._renew(run, count)
        if size is None or count < (due or run + size):
            return None
        slots = list(self._read(run, count))
        parts, missing = _select(slots, size)
        if missing:
            # An empty slot may still get one of the missing parts.
            self._db.set(self._key(run, "due"), run + len(slots) + missing, ttl=self._key_ttl_s)
            return None
        shape = self._db.get(self._key(run, "shape"))
        while not self._db.exists(self._key(run, "finished")):
            if self._db.set(self._key(run, "claim"), 1, nx=True, ttl=_CLAIM_S):
                return Header(parts, shape)
            time.sleep(_CLAIM_POLL_S)
        return None

    def name_of(self, run: int) -> bytes:
        """Return a name that no other run of any chord has."""
        return self._key(run, "")

    def finish(self, run: int) -> None:
        """Record that a run is finished, and delete its parts."""
        self._db.set(self._key(run, "finished"), 1, ttl=self._key_ttl_s)
        if _run_of(count := self._db.get(self._count, 0)) == run:
            self._delete(run, count)

    def _read(self, run: int, count: int) -> Iterator[Part]:
        for batch in self._batches(run, count):
            found = self._db.get_many(batch)
            yield from (Part(*found[key]) for key in batch if key in found)

    def _delete(self, run: int, count: int) -> None:
        for batch in self._batches(run, count):
            self._db.delete_many(batch)
        self._db.delete_many([self._key(run, name) for name in ("size", "shape", "due", "renewed")])

    def _renew(self, run: int, count: int) -> None:
        if self._key_ttl_s is not None:
            for key in self._count, self._key(run, "size"), self._key(run, "shape"):
                self._db.expire(key, self._key_ttl_s)
            for batch in self._batches(run, count):
                self._db.set_many(self._db.get_many(batch), self._key_ttl_s)  # a slot never changes
        self._db.set(self._key(run, "renewed"), 1, ttl=self._ttl_s)

    def _batches(self, run: int, count: int) -> Iterator[list[bytes]]:
        slots = range(run + 1, count + 1)
        for start in range(0, len(slots), _BATCH_MAX):
            yield list(map(self._slot_key, slots[start : start + _BATCH_MAX]))

    def _key(self, run: int, name: str) -> bytes:
        return b"%s%x.%s" % (self._prefix, run, name.encode())

    def _slot_key(self, slot: int) -> bytes:
        return b"%s%x" % (self._prefix, slot)


def _run_of(slot: int) -> int:
    return slot - slot % _SLOTS_MAX


def _select(slots: list[Part], size: int) -> tuple[list[Part], int]:
    """Return the first part of each task, and the number of tasks that have none."""
    place_by_id = {part.task_id: part.place for part in slots if part.place is not None}
    first: dict[object, Part] = {}
    for part in slots:
        if part.place is None:
            # A frozen signature can be in a header several times, with one task id.
            first.setdefault(place_by_id.get(part.task_id) or (part.task_id, part.position), part)
    places = set(place_by_id.values())
    return list(first.values()), max(0, size - len(first.keys() - places)) + len(places - first.keys())
