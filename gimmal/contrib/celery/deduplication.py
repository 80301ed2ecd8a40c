"""Gives the same ids to the messages of a step that is repeated, so that their queues add each of them once."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import blake2b
from uuid import uuid4

_step: ContextVar[bytes | None] = ContextVar("gimmal_step", default=None)


@contextmanager
def repeatable(step: bytes) -> Iterator[None]:
    """Derive the ids of this thread from the name of a step."""
    token = _step.set(step)
    try:
        yield
    finally:
        _step.reset(token)


def id_for(name: str | None) -> bytes:
    """Return 16 bytes: the same for each repetition of the current step, or random ones without a step or a name."""
    step = _step.get()
    if step is None or name is None:
        return uuid4().bytes
    return blake2b(step + b"\0" + name.encode(), digest_size=16).digest()
