"""One publisher floods a channel, beside a quiet channel and a writer: `python -m benchmarks.channels.flood`.

Each row has a new server. The flood ends after `--seconds`, or when the subscribers have 2 GB or 3 million messages to
read. The quiet channel and the writer are measured until they have read all. The subscribers are connections of one
process. Redis has no limit for their buffers, so its flood also ends at a growth of 1 GiB.

The command exits with 1 if gimmal loses a confirmed message, or a call beside the flood fails.
"""

import argparse
import asyncio
import multiprocessing
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import product
from multiprocessing.connection import Connection
from threading import Event
from typing import Any, NamedTuple

import redis

import gimmal
from benchmarks.connections import pipelined
from benchmarks.harness.report import table_of
from benchmarks.processes import resident_bytes
from benchmarks.servers import RedisServer
from gimmal.testing import LocalCluster

_REDIS, _PLAIN, _CREDENTIALS = "Redis", "gimmal", "gimmal with credentials"
_FLOOD, _QUIET, _END = "flood", "quiet", b"end"
_BYTES_MAX, _MESSAGES_MAX, _GROWTH_MAX = 2 * 10**9, 3 * 10**6, 2**30
_TIMEOUT_S = 60.0
_PROBE_EVERY_S = 0.005


class _Server(NamedTuple):
    """Where a server is. `options` are those of `gimmal.connect`."""

    pid: int
    url: str
    options: dict[str, Any]

    @property
    def is_redis(self) -> bool:
        return self.url.startswith("redis:")

    def connect(self) -> Any:
        if self.is_redis:
            return redis.Redis.from_url(self.url, protocol=2, socket_timeout=None)
        return gimmal.connect(self.url, **self.options)


def _start(system: str, stack: ExitStack) -> _Server:
    if system == _REDIS:
        servers = RedisServer().start(stack)
        return _Server(servers.pids[0], servers.url, {})
    cluster = stack.enter_context(LocalCluster(1, auth=system == _CREDENTIALS))
    everything = {name: ["*"] for name in ("read", "write", "publish", "subscribe")}
    options = {"key_file": cluster.new_key_file("app", **everything)} if system == _CREDENTIALS else {}
    return _Server(cluster.pids["n1"], cluster.seeds, options)


# -- the processes beside the publisher -------------------------------------------------------------------------------


async def _count_with_gimmal(server: _Server, count: int, pipe: Connection) -> list[int]:
    async def receive(subscription: gimmal.AsyncSubscription) -> int:
        received = 0
        async for event in subscription:
            if isinstance(event, gimmal.ChannelMessage):
                if event.payload == _END:
                    break
                received += 1
        return received

    clients = [await gimmal.connect_async(server.url, timeout=_TIMEOUT_S, **server.options) for _ in range(count)]
    subscriptions = [await client.subscribe(_FLOOD) for client in clients]
    pipe.send(None)
    return await asyncio.gather(*map(receive, subscriptions))


def _count_with_redis(server: _Server, count: int, pipe: Connection) -> list[int]:
    def receive(subscription: Any) -> int:
        return next(number for number, message in enumerate(subscription.listen()) if message["data"] == _END)

    subscriptions = [server.connect().pubsub() for _ in range(count)]
    for subscription in subscriptions:
        subscription.subscribe(_FLOOD)
        subscription.get_message(timeout=_TIMEOUT_S)
    pipe.send(None)
    with ThreadPoolExecutor(count) as pool:  # the blocking client is faster than that for asyncio
        return list(pool.map(receive, subscriptions))


def _subscribe(pipe: Connection, server: _Server, count: int) -> None:
    """Report the number of messages that all subscribers have received before the last one."""
    if server.is_redis:
        pipe.send(sum(_count_with_redis(server, count, pipe)))
    else:
        pipe.send(sum(asyncio.run(_count_with_gimmal(server, count, pipe))))


def _probe(pipe: Connection, server: _Server) -> None:
    """Until told to stop, time a message from its publish to its arrival, and a write. Report them and the failures."""
    client = server.connect()
    quiet = client.pubsub() if server.is_redis else client.subscribe(_QUIET)
    if server.is_redis:
        quiet.subscribe(_QUIET)
        quiet.get_message(timeout=_TIMEOUT_S)
    pipe.send(None)
    messages_s, writes_s, failures = list[float](), list[float](), 0
    while not (messages_s and pipe.poll(_PROBE_EVERY_S)):
        try:
            began_at = time.perf_counter()
            client.publish(_QUIET, b"x")
            failures += not (quiet.get_message(timeout=_TIMEOUT_S) if server.is_redis else quiet.get(_TIMEOUT_S))
            received_at = time.perf_counter()
            client.set("key", b"x")
        except gimmal.GimmalError:
            failures += 1
        else:
            messages_s.append(received_at - began_at)
            writes_s.append(time.perf_counter() - received_at)
    pipe.send((messages_s, writes_s, failures))


@contextmanager
def _process(target: Any, *arguments: object) -> Iterator[Connection]:
    """Run a function in a process, and yield the pipe to it when it is ready."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["benchmarks.connections", "gimmal.testing"])  # these imports take seconds
    ours, theirs = context.Pipe()
    process = context.Process(target=target, args=(theirs, *arguments), daemon=True)
    process.start()
    theirs.close()
    try:
        ours.recv()
        yield ours
    finally:
        process.kill()
        process.join()


# -- one row ----------------------------------------------------------------------------------------------------------


def _flood(server: _Server, subscribers: int, size_bytes: int, seconds: float, is_too_large: Event) -> int:
    """Publish as fast as the server confirms, and return the number of messages."""
    batch = [bytes(size_bytes)] * max(1, min(100, 100_000 // size_bytes))
    count_max = min(_MESSAGES_MAX, _BYTES_MAX // size_bytes) // subscribers
    count, ends_at = 0, time.monotonic() + seconds
    with server.connect() as client:
        while count < count_max and time.monotonic() < ends_at and not is_too_large.is_set():
            if server.is_redis:
                pipelined(client, (("PUBLISH", _FLOOD, payload) for payload in batch))
            else:
                client.publish_many(_FLOOD, batch)
            count += len(batch)
        client.publish(_FLOOD, _END)
    return count


def _p99_ms(times_s: list[float]) -> str:
    return f"{1_000 * sorted(times_s)[int(0.99 * len(times_s))]:.1f} ms"


def _measure(system: str, subscribers: int, size_bytes: int, seconds: float) -> dict[str, object]:
    with ExitStack() as stack:
        server, is_too_large = _start(system, stack), Event()
        counts = stack.enter_context(_process(_subscribe, server, subscribers))
        probes = stack.enter_context(_process(_probe, server))
        before, growth, began_at = resident_bytes([server.pid]), 0, time.monotonic()
        pool = stack.enter_context(ThreadPoolExecutor(1))
        flood = pool.submit(_flood, server, subscribers, size_bytes, seconds, is_too_large)
        while not counts.poll(0.02):
            if (flood.done() and flood.exception()) or time.monotonic() > began_at + seconds + _TIMEOUT_S:
                raise TimeoutError(f"the subscribers of {system} have not got the last message") from flood.exception()
            growth = max(growth, resident_bytes([server.pid]) - before)
            if growth > _GROWTH_MAX:
                is_too_large.set()
        received, took_s = counts.recv(), time.monotonic() - began_at
        probes.send(None)
        messages_s, writes_s, failures = probes.recv()
        return {
            "subscribers": subscribers,
            "bytes": size_bytes,
            "system": system,
            "published": flood.result(),
            "lost": subscribers * flood.result() - received,
            "deliveries/s": f"{received / took_s:,.0f}",
            "growth": f"{growth / 2**20:.0f} MiB",
            "quiet channel, p99": _p99_ms(messages_s),
            "write, p99": _p99_ms(writes_s),
            "failed calls": failures,
        }


def main() -> int:
    """Print a table with a row for each system and load."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subscribers", type=int, nargs="+", default=[1, 30, 200])
    parser.add_argument("--bytes", type=int, nargs="+", default=[100, 100_000], help="sizes of a message")
    parser.add_argument("--seconds", type=float, default=2.0, help="longest flood (%(default)s)")
    options = parser.parse_args()
    rows = []
    for subscribers, size_bytes, system in product(options.subscribers, options.bytes, (_PLAIN, _CREDENTIALS, _REDIS)):
        rows.append(_measure(system, subscribers, size_bytes, options.seconds))
        print(*rows[-1].values(), sep=" | ", file=sys.stderr)
    print(table_of(rows))
    return any(row["lost"] or row["failed calls"] for row in rows if row["system"] != _REDIS)


if __name__ == "__main__":
    sys.exit(main())
