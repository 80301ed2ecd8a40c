"""Clients that make a node keep as much as they can: its memory stays within `max_memory` and 150 MB."""

import asyncio
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count

import pytest
import zmq

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.hashing import key_slot, partition_of
from gimmal.store import keys as kv
from gimmal.store.queues import commands as queue_commands
from gimmal.store.sessions import OPEN_SESSION
from gimmal.testing import LocalCluster
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Reply, Request
from gimmal.wire.queue_settings import given_of
from tests.integration.channels.raw_links import subscribers_with_small_buffers
from tests.integration.security.test_connections import GREETING, ready
from tests.integration.security.test_hostile import LONG_MS, LONG_S, MB, Enemy, memory_bytes, normal_use
from tests.integration.waiting import wait_until

MEMORY = 64 * MB
PARTITIONS = 16
QUEUE = b"{t}q/"

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(report: Callable[[str], None]) -> Iterator[LocalCluster]:
    """One node. After the test it still serves, and has never taken more memory than it may."""
    with LocalCluster(nodes=1, partitions=PARTITIONS, max_memory=MEMORY) as one:
        before = memory_bytes(one)
        with normal_use(one):
            yield one
        added = memory_bytes(one, "VmHWM") - before
        report(f" the node grew by {added // MB} MB (target: max_memory of {MEMORY // MB} MB and 100 MB)")
        assert memory_bytes(one, "VmHWM") < MEMORY + 150 * MB


def pubsub_address(cluster: LocalCluster) -> str:
    with cluster.connect(timeout=LONG_S) as db:
        return db.cluster().nodes[0].addresses["default"].pubsub


@pytest.mark.on_request
def test_replies_of_write_sessions(cluster: LocalCluster) -> None:
    """600 sessions, each with eight replies that have not been confirmed, of 1,000 numbers each."""
    partition = partition_of(key_slot(QUEUE), PARTITIONS)
    numbers, flow_token = count(1), 0
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.setsockopt(zmq.LINGER, 0)
        client.connect(f"tcp://{cluster.addresses['n1']}")

        def ask(session: int, *wanted: tuple[object, ...]) -> Reply:
            operations = tuple((next(numbers), partition, 0, session, 0, command) for command in wanted)
            client.send(encode(Request(b"", 0, 0, 0, flow_token, LONG_MS, operations)))
            assert client.poll(LONG_MS)
            reply = decode(client.recv())
            assert isinstance(reply, Reply)
            return reply

        ask(0, (queue_commands.DECLARE, QUEUE, given_of()))
        ask(0, (queue_commands.DELETE_GROUP, QUEUE, b"default"))  # so the messages take no memory
        produce = queue_commands.produce_command(QUEUE, ((b"\1", b"", b""),) * limits.PRODUCE_MAX)
        for _ in range(600):
            reply = ask(0, (OPEN_SESSION,))
            flow_token = reply.flow_token
            flow_token = ask(reply.results[0], *[produce] * 8).flow_token


@pytest.mark.on_request
def test_subscriptions_to_unknown_topics(cluster: LocalCluster) -> None:
    with zmq.Context() as context, context.socket(zmq.SUB) as flood:
        flood.setsockopt(zmq.SNDHWM, 0)
        flood.setsockopt(zmq.LINGER, 0)
        flood.connect(f"tcp://{pubsub_address(cluster)}")
        for _ in range(100_000):
            flood.setsockopt(zmq.SUBSCRIBE, b"x" + os.urandom(499))
        wait_until(lambda: "subscriptions take too much memory" in cluster.logs("n1"), "the flood is disconnected")


def test_requests_that_arrive_faster_than_a_node_processes_them(cluster: LocalCluster) -> None:
    """1 GB of writes that are refused: their partition does not exist."""
    enemy = Enemy(cluster)
    value = os.urandom(1 * MB)
    request = encode(Request(b"", 0, 0, 0, 0, LONG_MS, ((1, PARTITIONS - 1, 0, 0, 0, kv.set_command(b"key", value)),)))
    for _ in range(1_000):
        enemy.send(request)
    enemy.finish()
    enemy.close()


def test_a_client_of_gimmal_is_never_too_far_ahead(full: bool) -> None:
    """It starts more writes at once than a node lets wait in a connection."""
    writes = (3 if full else 2) * limits.INPUT_BYTES_MAX // limits.VALUE_BYTES_MAX + 1

    async def write(cluster: LocalCluster) -> None:
        async with gimmal.connect_async(cluster.seeds, timeout=LONG_S) as db:
            value = bytes(limits.VALUE_BYTES_MAX - 16)
            assert all(await asyncio.gather(*[db.set("key", value) for _ in range(writes)]))

    with LocalCluster(nodes=3, partitions=1, data_dir=True, storage="disk") as cluster:
        asyncio.run(write(cluster))
        assert [ask_status(at, LONG_S)["connections_overrun"] for at in cluster.addresses.values()] == [0, 0, 0]


def test_a_message_that_never_ends(cluster: LocalCluster) -> None:
    """Each of its frames announces another one, so libzmq passes none of them on."""
    host, _, port = cluster.addresses["n1"].rpartition(":")
    with socket.create_connection((host, int(port)), LONG_S) as flood, suppress(ConnectionError):
        flood.sendall(GREETING + ready(b""))
        for _ in range(400):
            flood.sendall(struct.pack(">BQ", 3, MB) + bytes(MB))
    assert ask_status(cluster.addresses["n1"], LONG_S)["connections_overrun"] != 0


@contextmanager
def subscribers_that_do_not_read(cluster: LocalCluster, names: Sequence[str]) -> Iterator[gimmal.Client]:
    """Connect a subscriber for each channel name, and yield a publisher. They must fail none of its calls."""
    with cluster.connect(timeout=LONG_S) as db, subscribers_with_small_buffers(db, names):
        yield db


def test_many_subscribers_that_do_not_read(cluster: LocalCluster) -> None:
    """Each listens to a channel of its own, to which 16 MB are published."""
    names = [f"channel{number}" for number in range(40)]
    with subscribers_that_do_not_read(cluster, names) as db:
        for _ in range(16):
            for name in names:
                db.publish(name, os.urandom(1 * MB))
    assert ask_status(cluster.addresses["n1"], LONG_S)["slow_subscribers"]


def test_short_messages_to_many_subscribers_that_do_not_read(cluster: LocalCluster) -> None:
    """All listen to the same channel, and libzmq has a copy of each message in flight for each of them."""
    with subscribers_that_do_not_read(cluster, ["channel"] * 80) as db:
        for _ in range(4_000):
            db.publish("channel", bytes(900))
