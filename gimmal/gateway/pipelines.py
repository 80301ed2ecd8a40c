"""Runs commands that have arrived together as one transaction, so that they share their round trips to the cluster.

Sending them side by side would not keep their order, because a node may refuse one and accept the next, and because
partitions fail over independently. A transaction takes effect in one moment, however often its parts are retried.

The client has not asked for a transaction. So if that fails without an effect, the commands run one at a time. That
includes a conflict, because transactions on a busy key take turns, whereas plain commands of many clients overlap.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from gimmal import errors
from gimmal.gateway.connection import Connection
from gimmal.gateway.execution import execute_uncontended
from gimmal.gateway.outcomes import Outcome, Writes, error_reply
from gimmal.gateway.resp import Reply, ReplyError
from gimmal.gateway.scope import Parsed, Use, parse
from gimmal.gateway.work import Work
from gimmal.wire.commands import keys_of

BATCH_MIN: Final = 4
"""Fewer commands save nothing, because a transaction can take three round trips."""

_AT_ONCE: Final = 32  # bounds the memory of replies whose size is not known yet
_ALONE: Final = (b"POP", b"LMOVE", b"SCAN", b"LREM", b"LTRIM", b"ZREMRANGE")
"""Parts of the names of commands that differ in a transaction: alone, they block, take a job, or work in portions."""


def batchable(arrived: Iterable[list[bytes]]) -> Iterator[Parsed]:
    """Yield the first requests, as long as they are valid and have the same effect in a transaction as alone."""
    with suppress(ReplyError):
        for request in map(parse, arrived):
            if request.use is not Use.ANYWHERE or not request.keys or any(part in request.name for part in _ALONE):
                return
            yield request


async def execute_batch(connection: Connection, requests: Sequence[Parsed]) -> list[Reply] | None:
    """Return the replies to requests of `batchable`; None if nothing was applied, and they have to run one by one."""
    batch, job_bytes_left = _Batch(requests), connection.job_bytes_left
    try:
        return await execute_uncontended(connection, [partial(batch.outcome, at) for at in range(len(requests))])
    except (ReplyError, errors.GimmalError) as error:
        if isinstance(error, errors.DataLost) or (isinstance(error, errors.OperationTimeout) and error.maybe_applied):
            return [error_reply(error)] * len(requests)
        connection.job_bytes_left = job_bytes_left
        return None


class _Batch:
    """Runs handlers ahead of their turn, so that their reads overlap. That is safe because handlers change nothing."""

    def __init__(self, requests: Sequence[Parsed]) -> None:
        self._requests = requests
        self._ahead: list[Outcome | BaseException] = []
        self._written: set[bytes | None] = set()  # the names of the keys, since the handlers of `_ahead` ran

    async def outcome(self, at: int, work: Work) -> Outcome:
        if at % _AT_ONCE == 0:
            handlers = map(work.outcome_of, self._requests[at : at + _AT_ONCE])
            self._ahead, self._written = await asyncio.gather(*handlers, return_exceptions=True), set()
        request = self._requests[at]
        is_current = self._written.isdisjoint(request.arguments)  # any argument may be a key, as in ZUNIONSTORE
        outcome = self._ahead[at % _AT_ONCE] if is_current else await request(work)
        if isinstance(outcome, BaseException):
            raise outcome
        if isinstance(outcome, Writes):
            keys = [key for command in outcome.commands for key in keys_of(command)]
            self._written.update(request.keys, map((await work.database()).name_of, keys))
            return replace(outcome, may_remove_job=False)  # else its neighbours could use the reserve of a full node
        return outcome
