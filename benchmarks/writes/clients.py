"""The clients of the write rows. Each is connected to the leader, and is as thin as its library allows."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import psycopg
import zmq
from nats.js.api import StorageType

from benchmarks.connections import connect_gimmal, connect_redis
from benchmarks.harness.rows import Session
from benchmarks.processes import LOOPBACK
from benchmarks.queues.clients import connect_to_stream
from benchmarks.servers import NODES
from benchmarks.writes.etcd import Etcd

_TABLE = "CREATE TABLE IF NOT EXISTS keys (key text PRIMARY KEY, value bytea) WITH (fillfactor = 50)"
_UPSERT = "INSERT INTO keys VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = excluded.value"


class WriteClient(NamedTuple):
    """The calls of a connected client. `set` returns a true value. `backend_pids` serve only this client."""

    set: Callable[[str, bytes], Awaitable[object]]
    get: Callable[[str], Awaitable[bytes | None]]
    backend_pids: Sequence[int] = ()


async def gimmal_writes(session: Session) -> WriteClient:
    """Connect gimmal."""
    client = await connect_gimmal(session)
    return WriteClient(session.awaitable(client.set), session.awaitable(client.get))


async def etcd_writes(session: Session) -> WriteClient:
    """Connect grpcio."""
    client = Etcd(f"{LOOPBACK}:{session.servers.ports[0]}")
    session.stack.callback(client.close)
    return WriteClient(session.awaitable(client.put), session.awaitable(client.get))


async def postgres_writes(session: Session) -> WriteClient:
    """Connect psycopg. A write is a prepared upsert that commits by itself."""
    connection = session.stack.enter_context(psycopg.connect(session.servers.url, autocommit=True))
    cursor = connection.execute(_TABLE)

    async def upsert(key: str, value: bytes) -> bool:
        return cursor.execute(_UPSERT, (key, value), prepare=True).rowcount == 1

    async def select(key: str) -> bytes | None:
        row = cursor.execute("SELECT value FROM keys WHERE key = %s", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    return WriteClient(upsert, select, [connection.info.backend_pid])


async def jetstream_writes(session: Session) -> WriteClient:
    """Connect nats-py. A write appends a message with its key as the subject to a stream, which drops nothing."""
    name = session.name
    stream = await connect_to_stream(session, subjects=[f"{name}.*"], storage=StorageType.FILE)

    async def last(key: str) -> bytes:
        return bytes((await stream.get_last_msg(name, f"{name}.{key}")).data)

    return WriteClient(lambda key, value: stream.publish(f"{name}.{key}", value), last)


async def redis_writes(session: Session) -> WriteClient:
    """Connect redis-py. A write sends SET and WAIT in one round trip, without the cost of a pipeline object."""
    client = await connect_redis(session)
    connection = client.connection_pool.get_connection()

    async def set_and_wait(key: str, value: bytes) -> bool:
        connection.send_packed_command(connection.pack_commands([("SET", key, value), ("WAIT", NODES - 1, 0)]))
        is_set, confirmed = connection.read_response(), connection.read_response()
        return bool(is_set and confirmed >= NODES - 1)

    return WriteClient(set_and_wait, session.awaitable(client.get))


async def zeromq_writes(session: Session) -> WriteClient:
    """Connect pyzmq to the leader of `benchmarks.writes.floor`."""
    context = session.stack.enter_context(zmq.Context())
    socket = session.stack.enter_context(context.socket(zmq.DEALER))
    socket.linger = 0
    socket.connect(session.servers.url)

    async def request(key: str, value: bytes = b"") -> bytes:
        socket.send(key.encode() + b"=" + value)
        return socket.recv()

    return WriteClient(request, request)
