"""Marks a thread or task that is handling a job as a *worker*, which may write to a node whose memory is full.

A job frees its memory only when it finishes, and it often has to write before it can finish. A full node therefore
reserves some memory for the writes of workers.

The mark belongs to the thread or task, not to a client, for two reasons. First, a job handler may write through any
client. Second, a handler may share its client with a producer, and the producer must not use the reserved memory. Each
`Call` records at its creation whether it comes from a worker.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_TRACKED_JOBS_MAX: Final = 9
"""The maximum number of jobs in `JOBS`, for a thread or task that handles many jobs at once."""

JOBS: Final[ContextVar[tuple[Callable[[], bool], ...]]] = ContextVar("gimmal_jobs", default=())
"""For each job of this thread or task, a function that returns whether the job is still being handled."""


def is_worker() -> bool:
    """Return whether the current thread or task is handling a job."""
    jobs = JOBS.get()
    while jobs and not jobs[-1]():
        jobs = jobs[:-1]
        JOBS.set(jobs)
    return bool(jobs)


def work_while(is_handled: Callable[[], bool]) -> None:
    """Mark the current thread or task as a worker for as long as `is_handled` returns True.

    If the thread or task handles many jobs at once, only the oldest few and the newest job are tracked, so that this
    call takes constant time.
    """
    earlier = [job for job in JOBS.get() if job()]
    JOBS.set((*earlier[: _TRACKED_JOBS_MAX - 1], is_handled))


def become_worker() -> None:
    """Mark the current thread or task as a worker permanently. Use it in threads that only handle jobs."""
    JOBS.set((_always_true,))


@contextmanager
def as_worker() -> Iterator[None]:
    """Let the writes in a `with` block use the memory that a full node reserves for workers.

    A *worker* is a thread or task that is handling a job. You do not need this block in the handler of a consumer, or
    while you handle a message that your own thread or task has consumed, because gimmal recognizes these as workers.

    Use the block where gimmal cannot see that you handle a job: in a thread pool to which you pass messages, or for
    jobs that you pop from a list. It applies to all clients in the current thread or task. Do not use it in producers,
    because their writes would then use up the memory that the workers need.

    Example:
        ```python
        with gimmal.as_worker():
            db.set("result:7", "done", ttl=3600)
        ```
    """
    token = JOBS.set((_always_true,))
    try:
        yield
    finally:
        JOBS.reset(token)


def _always_true() -> bool:
    return True
