"""A node whose address for subscribers is in bad hands: subscribers of others get all, and are counted rightly."""

import os
import secrets
import socket
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from random import Random

import pytest
import zmq

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from gimmal.wire import topics
from tests.integration.channels.raw_links import open_link
from tests.integration.security.test_hostile import MB, memory_bytes
from tests.integration.waiting import wait_until

LONG_S = 60.0
LONG_MS = 60_000
CHANNEL = "normal"
TOPIC = topics.topic_of(topics.CHANNEL, CHANNEL.encode())
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """One node of this test's own."""
    with LocalCluster(nodes=1, partitions=16, subscriber_backlog=4 * MB) as one:
        yield one


@pytest.fixture
def address(cluster: LocalCluster) -> str:
    """Where the node takes subscriptions."""
    with cluster.connect(timeout=LONG_S) as db:
        (node,) = db.cluster().nodes
        return str(node.addresses["default"].pubsub)


@contextmanager
def normal_use(cluster: LocalCluster) -> Iterator[None]:
    """Somebody who publishes to two subscriptions of another client, before, during and after; each gets all."""
    is_over = threading.Event()
    counts = [0]

    def use() -> None:
        with (
            cluster.connect(timeout=LONG_S) as db,
            cluster.connect(timeout=LONG_S) as other,
            other.subscribe(CHANNEL) as first,
            other.subscribe("norm*", pattern=True) as second,
        ):
            while not is_over.is_set():
                counts.append(counts[-1] + 1)
                assert db.publish(CHANNEL, counts[-1]) == 2
                expected = gimmal.ChannelMessage(CHANNEL, counts[-1])
                assert first.get(LONG_S) == second.get(LONG_S) == expected

    def is_served() -> bool:
        return using.done() or len(counts) > seen + 10

    with ThreadPoolExecutor(1) as pool:
        using: Future[None] = pool.submit(use)
        try:
            seen = 0
            wait_until(is_served, "normal use has begun")
            yield
            seen = len(counts)
            wait_until(is_served, "normal use goes on")
        finally:
            is_over.set()
        using.result()


@contextmanager
def enemy(address: str, kind: int, receives_at_most: int = 1_000) -> "Iterator[zmq.Socket[bytes]]":
    """A socket that says whatever it likes."""
    with zmq.Context() as context, context.socket(kind) as raw:
        raw.setsockopt(zmq.LINGER, 0)
        raw.setsockopt(zmq.SNDHWM, 0)
        raw.setsockopt(zmq.RCVHWM, receives_at_most)
        raw.connect(f"tcp://{address}")
        yield raw


def fact(cluster: LocalCluster, which: str) -> int:
    return int(ask_status(cluster.addresses["n1"], LONG_S)[which])


# -- what is subscribed to ------------------------------------------------------------------------------------------


def test_somebody_who_subscribes_to_everything_and_reads_nothing(cluster: LocalCluster, address: str) -> None:
    with normal_use(cluster), enemy(address, zmq.SUB, receives_at_most=1) as raw:
        raw.subscribe(b"")
        wait_until(lambda: "subscribed to the connections of others" in cluster.logs("n1"), "it is disconnected")
        before = memory_bytes(cluster)
        with cluster.connect(timeout=LONG_S) as db, db.subscribe("other") as subscription:
            for _ in range(32):
                assert db.publish_many("other", [bytes(1_000)] * 1_000) == 1
                for _ in range(1_000):
                    assert isinstance(subscription.get(LONG_S), gimmal.ChannelMessage)
        assert memory_bytes(cluster) - before < 4 * MB + 8 * MB, "the backlog it may have, and buffers"
        assert fact(cluster, "slow_subscribers") == 0


@pytest.mark.slow
def test_topics_that_are_none(cluster: LocalCluster, address: str) -> None:
    rng = Random(7)
    token = secrets.token_bytes(topics.TOKEN_BYTES)
    wrong = [
        b"c",
        b"c\0\0",
        b"c\0\x09short",
        b"c\1\1" + bytes(257),
        b"x" + TOPIC,
        topics.RECEIVER,
        topics.receiver_of(token, b""),
        topics.receiver_of(token, TOPIC[:-1]),
        topics.receiver_of(token[1:], TOPIC),
        topics.receiver_of(token, topics.receiver_of(token, TOPIC)),
        topics.receiver_of(token, topics.HEARTBEAT),
        *(rng.randbytes(rng.randrange(1, 300)) for _ in range(200)),
    ]
    with normal_use(cluster), enemy(address, zmq.XSUB) as raw:
        link = open_link(raw)
        for topic in wrong:
            raw.send(link + topics.SUBSCRIBED + topic)
        without_link = [*wrong, TOPIC, topics.receiver_of(token, TOPIC)]
        for topic in without_link:
            raw.send(topics.SUBSCRIBED + topic)
        error_count = len(wrong) + len(without_link)
        wait_until(lambda: fact(cluster, "protocol_errors") >= error_count, "each is counted as an error")
        assert fact(cluster, "subscriptions") == 2
        for topic in without_link:
            raw.send(topics.UNSUBSCRIBED + topic)


@pytest.mark.slow
def test_a_topic_that_is_too_long_ends_the_connection(cluster: LocalCluster, address: str) -> None:
    with normal_use(cluster), enemy(address, zmq.SUB) as raw:
        watcher = raw.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        raw.subscribe(b"c" + bytes(2_000))
        assert watcher.poll(LONG_MS), "the node did not hang up"
        raw.disable_monitor()
        watcher.close()


# -- what is said ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_messages_to_a_node_that_only_sends(cluster: LocalCluster, address: str) -> None:
    with normal_use(cluster), enemy(address, zmq.XSUB) as raw:
        for _ in range(100):
            raw.send(b"")
            raw.send(b"hello")
            raw.send_multipart([b"hello", TOPIC, b"x" * 400])
        wait_until(lambda: fact(cluster, "protocol_errors") == 500, "each frame is counted as an error")
        assert fact(cluster, "subscriptions") == 2


@pytest.mark.slow
def test_the_end_of_what_never_began(cluster: LocalCluster, address: str) -> None:
    """No socket of ZeroMQ's says that, but whoever speaks its protocol by himself can."""
    receiver = topics.receiver_of(secrets.token_bytes(topics.TOKEN_BYTES), topics.topic_of(topics.CHANNEL, b"other"))
    link = topics.new_link(Random(7))
    host, _, port = address.rpartition(":")
    with normal_use(cluster), socket.create_connection((host, int(port)), timeout=LONG_S) as connection:
        connection.sendall(GREETING)
        answers = connection.makefile("rb")
        assert answers.read(len(GREETING))[:1] == GREETING[:1]
        connection.sendall(command(b"READY", b"\x0bSocket-Type" + struct.pack(">I", 4) + b"XSUB"))
        _, length = answers.read(2)
        assert answers.read(length)[1:6] == b"READY", "before that it takes nothing else"
        for topic in (link, receiver, TOPIC, topics.HEARTBEAT, b""):
            connection.sendall(command(b"CANCEL", topic))
        add, remove = (frame(link + change + receiver) for change in (topics.SUBSCRIBED, topics.UNSUBSCRIBED))
        begin, end = command(b"SUBSCRIBE", link), command(b"CANCEL", link)
        for words, subscriptions in ((begin + remove + add, 3), (end, 2), (begin + add, 3), (remove, 2)):
            connection.sendall(words)
            wait_until(lambda: fact(cluster, "subscriptions") == subscriptions, "the last word was heard")  # noqa: B023


def frame(body: bytes) -> bytes:
    """Return a message of ZeroMQ's protocol."""
    return b"\0" + bytes([len(body)]) + body


def command(name: bytes, body: bytes) -> bytes:
    """Return a command of ZeroMQ's protocol."""
    content = bytes([len(name)]) + name + body
    return b"\x04" + bytes([len(content)]) + content


def test_garbage_on_the_port(cluster: LocalCluster, address: str) -> None:
    rng = Random(7)
    host, _, port = address.rpartition(":")
    with normal_use(cluster):
        before = memory_bytes(cluster)
        with ExitStack() as connections:
            for number in range(200):
                connection = connections.enter_context(socket.create_connection((host, int(port)), timeout=LONG_S))
                garbage = (
                    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
                    os.urandom(rng.randrange(1, 5_000)),
                    GREETING + os.urandom(200),
                    GREETING + b"\x04\x26\x05READY" + os.urandom(31),
                    GREETING + b"\x02" + b"\x7f" * 8,  # a frame of 2^63 bytes is announced
                    b"",
                )[number % 6]
                with suppress(ConnectionError):  # it may have hung up already, and rightly
                    connection.sendall(garbage)
                if number % 2:
                    connection.close()
        assert memory_bytes(cluster) - before < 20 * MB


# -- how much is said -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_flood_of_subscriptions_ends_with_who_made_it(cluster: LocalCluster, address: str, full: bool) -> None:
    flood = [
        topics.receiver_of(number.to_bytes(topics.TOKEN_BYTES, "big"), topics.topic_of(topics.CHANNEL, b"%d" % number))
        for number in range(50_000 if full else 12_500)
    ]
    with normal_use(cluster):
        sizes = []
        for _ in range(8 if full else 2):
            with enemy(address, zmq.XSUB) as raw:
                link = open_link(raw)
                for topic in flood:
                    raw.send(link + topics.SUBSCRIBED + topic)
                wait_until(lambda: fact(cluster, "subscriptions") == 2 + len(flood), "all have arrived")
                sizes.append(memory_bytes(cluster))
            wait_until(lambda: fact(cluster, "subscriptions") == 2, "they are gone with their socket")
        if full:  # what is remembered for a minute has reached its limit
            assert sizes[-1] - sizes[-3] < 8 * MB, "it does not add up"
