"""Makes an outage of the cluster look like one of Redis, because clients recover from nothing else.

Redis is either loading or away. Workers exit at any other error, and redis-py repeats a whole pipeline after either.

    the command                                     the gateway
    may have been applied                           waits for its outcome (`Call.is_still_awaited`)
    was not applied, and directly follows another   tries it again, because it may be part of a pipeline
    records or acknowledges a task of Celery        tries it again, because Celery would not
    was not applied, and came alone                 replies LOADING, and closes the connection

A wait ends when the client leaves, or after `TIMEOUT_MAX_S`. The connection is then closed without a reply. So no
command is executed after one that has failed.

Redis loses its subscribers when an outage begins, and the gateway when it ends. `disconnect_subscriber` keeps that from
repeating tasks of Celery. Reasons: `docs/internals/decisions-gateway.md#celery-after-an-outage`.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from gimmal import errors
from gimmal.gateway.connection import Connection
from gimmal.timing.backoff import STANDARD_RETRY_S
from gimmal.wire import limits

_T = TypeVar("_T")

OUTAGE: Final = errors.Unavailable, errors.OperationTimeout

_PATTERN_ENDS_OF_CELERY: Final = b".pidbox", b"/worker.*"
"""A worker subscribes to remote control, and to the events of other workers."""
_PAUSE_S: Final = 3.0
"""The time for a worker of Celery to acknowledge the task that it has just got."""
_AFTER_PAUSE_S: Final = 0.1
NOTICES_PAUSE_WITHIN_S: Final = _PAUSE_S / 2


def may_be_applied(error: BaseException) -> bool:
    """Return whether an error leaves the outcome of a command unknown."""
    return isinstance(error, errors.OperationTimeout) and error.maybe_applied


def is_record_of_celery(arguments: Sequence[bytes]) -> bool:
    """Return whether the first command of a block, given by its arguments, records or acknowledges a task of Celery.

    After an error there, a worker loses the task, or runs all that it has prefetched without acknowledging them.
    """
    return bool(arguments) and arguments[0].endswith(b"unacked_index")


async def through_outage(connection: Connection, attempt: Callable[[], Awaitable[_T]]) -> _T:
    """Return the result of an attempt, which is repeated while the client waits and the cluster applies nothing."""
    give_up_at = time.monotonic() + limits.TIMEOUT_MAX_S
    while True:
        try:
            return await attempt()
        except OUTAGE as error:
            if may_be_applied(error) or time.monotonic() > give_up_at:
                raise
            await asyncio.sleep(STANDARD_RETRY_S)
            if connection.input_ended.is_set():
                raise


async def disconnect_subscriber(connection: Connection, reason: str) -> None:
    """End the connection of a subscriber that may have missed messages.

    A worker of Celery then reads the reply to its BRPOP, and puts back each task that it has not acknowledged, even if
    that has run. So a pause comes first, in which it gets no task. Its pops have a connection of their own, and
    nothing tells which, so all workers of this gateway pause.
    """
    if any(name.endswith(_PATTERN_ENDS_OF_CELERY) for _, name in connection.subscriptions):
        connection.shared.celery_pauses_until = time.monotonic() + _PAUSE_S
        await asyncio.sleep(_PAUSE_S)
    connection.disconnect(reason)


def is_pop_of_celery(keys: Sequence[bytes], wait_s: float) -> bool:
    """Return whether a BRPOP has the lists for the priorities of a queue, whose names are its own with a suffix.

    One without a timeout never counts: it may be of another application, which does not expect nil.
    """
    return wait_s < math.inf and keys[-1][-1:].isdigit() and keys[-1].startswith(tuple(keys[:-1]))


async def sits_out_pause(connection: Connection) -> bool:
    """Return whether a BRPOP of Celery gets nil, after waiting for the end of a pause of `disconnect_subscriber`.

    That is the first pop of a worker since the pause began, however late it comes: a worker that was busy with a task
    sends it before it looks at its subscriber. An error instead of nil would end a worker that has prefetched tasks.
    """
    if (until := connection.shared.celery_pauses_until) <= connection.gets_tasks_since:
        return False
    connection.gets_tasks_since = until
    await asyncio.sleep(until + _AFTER_PAUSE_S - time.monotonic())
    return True
