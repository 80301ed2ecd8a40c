"""Marks a thread or task that is handling a job as a *worker*, so that a full node still accepts its writes.

A job frees its memory only when it ends, and often has to write first. So a full node keeps headroom for the writes of
workers. The role belongs to the thread or task, and not to a client: a handler may write through any client, and may
share it with a producer that would use up the headroom. Each `Call` notes the role when it is created.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_EARLIER_JOBS_MAX: Final = 8

JOBS: Final[ContextVar[tuple[Callable[[], bool], ...]]] = ContextVar("gimmal_jobs", default=())
"""For each job of this thread or task, a function that returns whether it is still being handled."""


def is_worker() -> bool:
    """Return whether the current thread or task is handling a job."""
    jobs = JOBS.get()
    while jobs and not jobs[-1]():
        jobs = jobs[:-1]
        JOBS.set(jobs)
    return bool(jobs)


def work_while(is_handled: Callable[[], bool]) -> None:
    """Make the current thread or task a worker until a function returns False.

    Of many jobs at a time, only the oldest ones and the newest are kept, so that each further one costs the same.
    """
    earlier = [job for job in JOBS.get() if job()]
    JOBS.set((*earlier[:_EARLIER_JOBS_MAX], is_handled))


def become_worker() -> None:
    """Make the current thread or task a worker for good, because it does nothing but handle jobs."""
    JOBS.set((_always,))


@contextmanager
def as_worker() -> Iterator[None]:
    """Let the writes in a `with` block use the memory that a full node reserves for workers.

    The handler of a consumer has this role already, and so has a thread or task that holds a message from `consume`.
    Use the block where gimmal cannot see that you handle a job: in a thread pool to which you pass messages, or for
    jobs that you pop from a list. It applies to all clients in the current thread or task. Do not use it in producers,
    because they would leave no room for the workers.

    Example:
        ```python
        with gimmal.as_worker():
            db.set("result:7", "done", ttl=3600)
        ```
    """
    token = JOBS.set((_always,))
    try:
        yield
    finally:
        JOBS.reset(token)


def _always() -> bool:
    return True
