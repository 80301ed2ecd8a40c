"""Subscriptions of clients with keys: their permissions, their limits, and changes of the permissions."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import zmq

from gimmal import ChannelMessage, Gap, Subscription
from gimmal.admin.requests import ask_status
from gimmal.client.options import find_key
from gimmal.client.pubsub.link import Link, Way
from gimmal.client.pubsub.receiver import Receiver
from gimmal.errors import PermissionDenied
from gimmal.security.curve import connecting_options
from gimmal.security.key_pairs import KeyPair
from gimmal.testing import LocalCluster
from gimmal.wire import topics
from gimmal.wire.codec import encode
from gimmal.wire.messages import Subscribe
from tests.integration.waiting import PATIENCE_S, wait_until

PATIENCE_MS = int(1_000 * PATIENCE_S)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, auth=True, partitions=16) as cluster:
        yield cluster


def grant(cluster: LocalCluster, name: str, channels: str) -> None:
    """Change the permission `subscribe` of a client, and wait until all nodes use it."""
    keys = cluster._keys
    assert keys is not None
    before, table, rest = keys.access_file.read_text().partition(f"[clients.{name}]")
    others, field, rest = rest.partition("subscribe = ")
    keys.replace_access(before + table + others + field + channels + rest[rest.index("\n") :])
    cluster._checks.wait(lambda: cluster._checks.check_access(keys.digest()), PATIENCE_S)


@contextmanager
def raw_socket(kind: int, file: Path) -> Iterator[zmq.Socket[bytes]]:
    key = find_key(file)
    assert key is not None
    with zmq.Context() as context, context.socket(kind) as socket:
        for option, value in {zmq.LINGER: 0, zmq.RCVTIMEO: PATIENCE_MS, **connecting_options(key)}.items():
            socket.setsockopt(option, value)
        yield socket


def test_a_connection_that_was_silent_at_the_withdrawal_ends_when_it_subscribes(cluster: LocalCluster) -> None:
    with cluster.connect() as admin:
        address = admin.cluster().nodes[0].addresses["default"].pubsub
    events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
    key = cluster.new_key_file("silent", subscribe=True)
    with raw_socket(zmq.SUB, key) as socket, socket.get_monitor_socket(events) as monitor:
        socket.connect(f"tcp://{address}")
        assert monitor.poll(PATIENCE_MS)
        monitor.recv_multipart()
        grant(cluster, "silent", "false")
        socket.subscribe(b"")
        has_ended = monitor.poll(PATIENCE_MS)
        socket.disable_monitor()
    assert has_ended


def test_a_client_receives_the_granted_channels_only(cluster: LocalCluster) -> None:
    key = cluster.new_key_file("reader", subscribe=["news.*", "motd"])
    with cluster.connect(timeout=PATIENCE_S) as admin, cluster.connect(key_file=key, timeout=PATIENCE_S) as reader:
        with reader.subscribe("motd") as motd, reader.subscribe("news.*", pattern=True) as news:
            for name, is_pattern in (("secret", False), ("news*", True), ("motd*", True)):
                with pytest.raises(PermissionDenied, match=r"client 'reader' may subscribe news\.\*, motd"):
                    reader.subscribe(name, pattern=is_pattern)
            long = "x" * 100_000
            assert [admin.publish(name, long) for name in ("secret", "newsy", "motd", "news.eu")] == [0, 0, 1, 1]
            assert motd.get(PATIENCE_S) == ("motd", long)
            assert news.get(PATIENCE_S) == ("news.eu", long)
            motd.unsubscribe()
            wait_until(lambda: admin.publish("motd", "") == 0, "one subscription has ended")
        wait_until(lambda: admin.publish("news.eu", "") == 0, "the connection has ended")


def test_a_client_with_all_channels_uses_the_pubsub_address(cluster: LocalCluster) -> None:
    with cluster.connect(timeout=PATIENCE_S) as admin, admin.subscribe("direct") as direct:
        assert not direct._receiver._receiver._relayed.by_address


@pytest.mark.slow
def test_the_pubsub_address_gets_the_key_that_the_client_address_has(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    ways, connect = [], Receiver._connect

    def count(receiver: Receiver, link: Link) -> None:
        ways.append(link.way)
        connect(receiver, link)

    monkeypatch.setattr(Receiver, "_connect", count)
    key = find_key(cluster.new_key_file("rotating", subscribe=True))
    assert key is not None
    both = replace(key, cluster=(KeyPair.create().public, *key.cluster))
    with cluster.connect(key_file=both, timeout=PATIENCE_S) as client, client.subscribe("rotating"):
        assert ways == [Way.ASKING, Way.DIRECT]


def test_narrower_permissions_end_only_the_subscriptions_outside(cluster: LocalCluster) -> None:
    key = cluster.new_key_file("narrowed", subscribe=["a", "b"], publish=["*"])

    async def use() -> None:
        async with cluster.connect_async(key_file=key, timeout=PATIENCE_S) as client:
            kept, lost = await client.subscribe("a"), await client.subscribe("b")
            await client.publish("b", "before")
            grant(cluster, "narrowed", '["a"]')
            await client.publish("b", "after")
            await client.publish("a", "after")
            assert await kept.get(PATIENCE_S) == ("a", "after")
            assert await lost.get(PATIENCE_S) == ("b", "before")
            with pytest.raises(PermissionDenied, match="subscribe 'b': client 'narrowed' may subscribe a,"):
                await lost.get(PATIENCE_S)
            assert await lost.get() is None

    asyncio.run(use())


@pytest.mark.slow
def test_a_client_that_loses_the_permission_to_all_channels_keeps_the_granted_ones(cluster: LocalCluster) -> None:
    key = cluster.new_key_file("demoted", subscribe=True, publish=["*"])
    with cluster.connect(key_file=key, timeout=PATIENCE_S) as client:
        kept, lost = client.subscribe("c"), client.subscribe("d")
        grant(cluster, "demoted", '["c"]')
        client.publish("c", "after")
        client.publish("d", "after")
        with pytest.raises(PermissionDenied):
            lost.get(PATIENCE_S)
        assert kept.get(PATIENCE_S) in (Gap("c", 1), ("c", "after"))
        client.publish("c", "later")
        assert kept.get(PATIENCE_S) == ("c", "later")


@pytest.mark.parametrize("is_direct", [False, True])
def test_a_new_connection_gets_all_subscriptions(
    is_direct: bool, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gimmal.client.pubsub.subscriber.SILENT_S", float("inf"))
    key = cluster.new_key_file(f"broken{is_direct:d}", subscribe=is_direct or ["e"])

    async def use() -> None:
        async with cluster.connect_async(key_file=key, timeout=PATIENCE_S) as client:
            subscription = await client.subscribe("e")
            ((link, socket),) = subscription._receiver._sockets.items()
            socket.disconnect(f"tcp://{link.address}")
            published = []

            def has_ended() -> bool:
                socket.poll(0)
                published.append(admin.publish("e", "lost"))
                return not published[-1]

            wait_until(has_ended, "the connection has ended")
            socket.connect(f"tcp://{link.address}")
            assert await subscription.get(PATIENCE_S) == Gap("e", len(published))

    with cluster.connect(timeout=PATIENCE_S) as admin:
        asyncio.run(use())


@pytest.mark.slow
def test_relayed_subscribers_that_do_not_read_are_disconnected() -> None:
    with LocalCluster(nodes=1, auth=True, partitions=16, subscriber_backlog="8mb") as cluster, ExitStack() as stack:
        key = cluster.new_key_file("slow", subscribe=["f"])
        admin = stack.enter_context(cluster.connect(timeout=PATIENCE_S))
        for number in range(40):
            socket = stack.enter_context(raw_socket(zmq.DEALER, key))
            socket.setsockopt(zmq.RCVHWM, 1)
            socket.connect(f"tcp://{cluster.addresses['n1']}")
            receiver = topics.receiver_of(number.to_bytes(topics.TOKEN_BYTES), topics.topic_of(topics.CHANNEL, b"f"))
            socket.send(encode(Subscribe(b"", 0, 0, 0, (b"\1" + receiver,))))
        wait_until(lambda: admin.publish("f", "") == 40, "all have subscribed")
        wait_until(lambda: admin.publish("f", bytes(2**21)) < 40, "a subscriber is disconnected")
        assert ask_status(cluster.addresses["n1"], PATIENCE_S, key)["slow_subscribers"]


def next_message(subscription: Subscription) -> ChannelMessage | None:
    while isinstance(event := subscription.get(PATIENCE_S), Gap):
        pass
    return event


@pytest.mark.slow
def test_relayed_subscriptions_continue_at_the_next_leader() -> None:
    with LocalCluster(auth=True, partitions=16) as cluster:
        key = cluster.new_key_file("web", subscribe=["news.*"], publish=["*"], write=["*"])
        cluster.wait_balanced()
        with cluster.connect(key_file=key, timeout=PATIENCE_S) as web:
            channel, pattern = web.subscribe("news.eu"), web.subscribe("news.*", pattern=True)
            cluster.kill(cluster.leader_of("news.eu"))
            assert channel.get(PATIENCE_S) == Gap("news.eu", None)
            web.set("news.eu", "the client has the new leader")
            assert web.publish("news.eu", "after") == 2
            assert next_message(channel) == next_message(pattern) == ("news.eu", "after")
