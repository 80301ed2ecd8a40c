"""Makes the steps of a Celery workflow idempotent: a repeated step sends the same ids, so queues drop the duplicates.

Celery draws new task ids and group ids while it applies a nested workflow, also a frozen one. It has no hook for them,
so this module replaces the function that `celery.canvas` uses. Outside a step, the ids are random as before.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import blake2b
from itertools import count
from typing import Final, NamedTuple
from uuid import UUID

from celery import canvas


class _Step(NamedTuple):
    name: bytes
    draws: Iterator[int]


_step: ContextVar[_Step | None] = ContextVar("gimmal_step", default=None)
_random_uuid: Final = canvas.uuid


@contextmanager
def repeatable(step: bytes) -> Iterator[None]:
    """Derive the ids of this thread from the name of a step. Each repetition has to enter it again."""
    token = _step.set(_Step(step, count()))
    try:
        yield
    finally:
        _step.reset(token)


def id_for(name: str | None) -> bytes:
    """Return 16 bytes: the same for each repetition of the current step, or random ones without a step or a name."""
    step = _step.get()
    if step is None or name is None:
        return os.urandom(16)
    return blake2b(step.name + b"\0" + name.encode(), digest_size=16).digest()


def _next_uuid() -> str:
    step = _step.get()
    return str(_random_uuid() if step is None else UUID(bytes=id_for(f"draw {next(step.draws)}"), version=4))


canvas.uuid = _next_uuid
