"""Changes a key atomically where the nodes have no such operation.

A handler reads the key, writes it on the condition that its version is unchanged, and tries again after a conflict.
"""

import asyncio
from collections.abc import AsyncIterator
from random import SystemRandom
from typing import Any, Final

from gimmal.client.collections import reads
from gimmal.gateway.connection import Connection
from gimmal.gateway.resp import ReplyError
from gimmal.gateway.words import COLLECTION
from gimmal.timing.backoff import backoff_s

_ATTEMPTS_MAX: Final = 64
_PAUSE_FIRST_S: Final = 0.001
_PAUSE_MAX_S: Final = 0.1
_rng: Final = SystemRandom()


async def attempts(connection: Connection, key: bytes) -> AsyncIterator[tuple[Any, int]]:
    """Yield the present value and version of a key for each attempt to change it; None and 0 if it is missing.

    The value of a collection is `COLLECTION`.
    """
    for attempt in range(_ATTEMPTS_MAX):
        kind, value, version = await connection.run(reads.header, key) or (0, None, 0)
        yield COLLECTION if kind else value, version
        await asyncio.sleep(backoff_s(attempt, _PAUSE_FIRST_S, _PAUSE_MAX_S, _rng))


def contended() -> ReplyError:
    """Return the error after the last attempt."""
    return ReplyError(f"TRYAGAIN cannot change the key: other clients were first in {_ATTEMPTS_MAX} attempts; retry")


async def rewrite(connection: Connection, key: bytes, value: Any, version: int, ttl_s: float | None) -> bool:
    """Give a key another time to live, or none, or delete it if that has passed; return False for another version.

    This writes the value again. `expire` would keep the version, so a concurrent attempt would not notice the change.
    A collection cannot be written again, so it does keep its version.
    """
    if ttl_s is not None and ttl_s <= 0:
        return await connection.db.delete(key, if_version=version)
    if value is COLLECTION:
        assert ttl_s is not None, "only commands on strings remove a time to live in this way"
        return await connection.db.expire(key, ttl_s, if_version=version)
    return await connection.db.set(key, value, ttl=ttl_s, if_version=version)
