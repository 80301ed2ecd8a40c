"""The clients of the key rows. Each uses the fastest batch call of its library."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from benchmarks.connections import (
    GLIDE_TIMEOUT_MS,
    PipelinePerTurn,
    check_wait,
    connect_gimmal,
    connect_glide,
    connect_redis,
    pipelined,
    redis_calls,
)
from benchmarks.harness.rows import Session


class KeyClient(NamedTuple):
    """The calls of a connected client. `set` returns a true value, and `get_many` values in the order of the keys."""

    get: Callable[[str], Awaitable[bytes | None]]
    set: Callable[[str, bytes], Awaitable[object]]
    get_many: Callable[[list[str]], Awaitable[Sequence[bytes | None]]]
    set_many: Callable[[Mapping[str, bytes]], Awaitable[object]]


async def gimmal_keys(session: Session) -> KeyClient:
    """Connect gimmal."""
    client = await connect_gimmal(session)
    get, set_, find, set_many = map(session.awaitable, (client.get, client.set, client.get_many, client.set_many))

    async def get_many(keys: list[str]) -> list[bytes | None]:
        return list(map((await find(keys)).get, keys))

    return KeyClient(get, set_, get_many, set_many)


async def redis_keys(session: Session) -> KeyClient:
    """Connect redis-py. In a cluster, its calls with one MGET or MSET per slot are faster than a pipeline."""
    client = await connect_redis(session)
    is_cluster = len(session.servers.ports) > 1
    batches = (client.mget_nonatomic, client.mset_nonatomic) if is_cluster else (client.mget, client.mset)
    return KeyClient(*redis_calls(session, client.get, client.set, *batches))


async def redis_keys_with_wait(session: Session, followers: int) -> KeyClient:
    """Connect a blocking redis-py whose `set` sends SET and WAIT to the master in one round trip."""
    client, is_cluster = await connect_redis(session), len(session.servers.ports) > 1

    async def set_and_wait(key: str, value: bytes) -> bool:
        master = client.get_node_from_key(key).redis_connection if is_cluster else client
        is_set, confirmed = pipelined(master, [("SET", key, value), ("WAIT", followers, 0)])
        return bool(is_set and confirmed >= followers)

    return (await redis_keys(session))._replace(set=set_and_wait)


async def redis_batches_with_wait(session: Session, followers: int) -> KeyClient:
    """Connect a blocking redis-py to one master. Its `set_many` sends MSET and WAIT in one round trip."""
    client = await connect_redis(session)

    async def set_many_and_wait(values: Mapping[str, bytes]) -> None:
        _, confirmed = client.pipeline(transaction=False).mset(values).wait(followers, 0).execute()
        check_wait(confirmed, followers)

    return (await redis_keys(session))._replace(set_many=set_many_and_wait)


async def redis_pipelines(session: Session, followers: int = 0) -> KeyClient:
    """Connect an asyncio redis-py to one master. Its tasks share pipelines, and the WAIT for `followers`."""
    client = await connect_redis(session)
    call = PipelinePerTurn(client, followers).call
    return KeyClient(partial(call, "GET"), partial(call, "SET"), client.mget, client.mset)


async def glide_keys(session: Session) -> KeyClient:
    """Connect valkey-glide to a cluster. It splits MGET and MSET by slot."""
    client = await connect_glide(session)
    return KeyClient(*map(session.awaitable, (client.get, client.set, client.mget, client.mset)))


async def glide_keys_with_wait(session: Session, followers: int) -> KeyClient:
    """Connect an asyncio valkey-glide whose `set` returns after a WAIT that was sent after the reply to its SET.

    Tasks share that WAIT. It blocks the only connection to each master, so one for each SET would make them serial.
    """
    client, one_in_flight = await connect_glide(session), asyncio.Lock()
    unsent: asyncio.Task[None] | None = None

    async def wait() -> None:
        nonlocal unsent
        async with one_in_flight:
            unsent = None
            check_wait(await client.wait(followers, GLIDE_TIMEOUT_MS), followers)

    async def set_and_wait(key: str, value: bytes) -> object:
        nonlocal unsent
        reply = await client.set(key, value)
        unsent = unsent or asyncio.create_task(wait())
        await unsent
        return reply

    return KeyClient(client.get, set_and_wait, client.mget, client.mset)
