"""The asyncio receiver of subscriptions, with a node in the same event loop."""

import asyncio
import gc
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from gimmal.client.aio.client import AsyncClient
from gimmal.client.aio.network import AsyncNetworkClient
from gimmal.client.aio.subscription import AsyncSubscription, listen
from gimmal.client.pubsub import pauses, receiver, subscriber
from gimmal.client.pubsub.inbox import Inbox
from gimmal.client.pubsub.link import Link
from gimmal.client.pubsub.receiver import Receiver
from gimmal.client.pubsub.subscriber import SubscriptionState
from gimmal.client.values.encoding import Values
from gimmal.errors import ClientClosed
from gimmal.node.pubsub import broadcaster
from gimmal.wire import topics
from tests.unit.client.pubsub.publishing_node import TIMEOUT_S, UNUSED_ADDRESS, PublishingNode, StaticNetworkClient

NEWS = b"news"
TOPIC = topics.topic_of(topics.CHANNEL, NEWS)
ALL = topics.topic_of(topics.PATTERN, b"*")


@pytest.fixture
def node() -> Iterator[PublishingNode]:
    node = PublishingNode()
    yield node
    node.close()


async def subscribed(node: PublishingNode, receiver: Receiver, inbox: Inbox, topic: bytes = TOPIC) -> SubscriptionState:
    listening = asyncio.ensure_future(listen(receiver, topic, inbox, TIMEOUT_S))
    await node.until(listening.done, "the subscription is confirmed")
    return listening.result()


def run(use: Callable[[Receiver], Awaitable[None]], *nodes: PublishingNode) -> None:
    async def main() -> None:
        exchange: Any = StaticNetworkClient(*[node.address for node in nodes])
        receiver = Receiver(lambda: exchange, asyncio.get_running_loop())
        try:
            await use(receiver)
        finally:
            receiver.close()

    asyncio.run(main())


@pytest.fixture
def other() -> Iterator[PublishingNode]:
    node = PublishingNode()
    yield node
    node.close()


def test_a_full_inbox_causes_no_busy_loop(
    node: PublishingNode, other: PublishingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = []
    receive = Receiver._receive

    def count(self: Receiver, link: Link) -> None:
        reads.append(link)
        receive(self, link)

    monkeypatch.setattr(Receiver, "_receive", count)

    async def use(receiving: Receiver) -> None:
        inbox = Inbox("*", 1, "drop_oldest")
        await subscribed(node, receiving, inbox, ALL)
        await other.until(lambda: other.broadcaster.receivers == 1, "the other node has the subscription")
        await asyncio.sleep(0.01)
        node.publish(NEWS, b"1")
        await node.until(lambda: inbox.is_half_full, "the inbox is full")
        reads.clear()
        begin = time.monotonic()
        other.publish(NEWS, b"2")
        other.turn()
        await asyncio.sleep(pauses.PAUSE_MAX_S / 2)
        assert len(reads) <= 10 + 2 * (time.monotonic() - begin) / receiver._RESUME_AFTER_S

    run(use, node, other)


def test_an_ended_subscription_leaves_no_half_full_inbox_behind(node: PublishingNode) -> None:
    async def use(receiver: Receiver) -> None:
        await subscribed(node, receiver, Inbox("news", 10, "drop_oldest"))
        inbox = Inbox("news", 1, "drop_oldest")
        listener = await subscribed(node, receiver, inbox)
        node.publish(NEWS, b"1")
        await node.until(lambda: inbox.is_half_full, "the inbox is half full")
        receiver.end(listener)
        assert not receiver._pauses.deadlines

    run(use, node)


def test_a_new_subscription_gets_no_older_messages(node: PublishingNode) -> None:
    async def use(receiver: Receiver) -> None:
        await subscribed(node, receiver, Inbox("*", 10, "drop_oldest"), ALL)  # the connection stays open
        listener = await subscribed(node, receiver, Inbox("news", 10, "drop_oldest"))
        for payload in (b"1", b"2"):
            node.publish(NEWS, payload)
            node.turn()
        (socket,) = receiver._sockets.values()
        assert socket.poll(int(1_000 * TIMEOUT_S)), "the messages wait in the socket, which has no reader now"
        receiver.end(listener)
        inbox = Inbox("news", 10, "drop_oldest")
        await subscribed(node, receiver, inbox)
        assert inbox.take() is None

    run(use, node)


def test_a_confirmation_that_waits_in_the_socket_at_the_timeout_counts(
    node: PublishingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broadcaster, "REPEAT_S", 1_000.0)  # so that only the confirmation arrives

    async def use(receiver: Receiver) -> None:
        await subscribed(node, receiver, Inbox("news", 10, "drop_oldest"))  # the connection stays open
        (socket,) = receiver._sockets.values()
        listening = asyncio.ensure_future(listen(receiver, TOPIC, Inbox("news", 10, "drop_oldest"), 0.05))
        await asyncio.sleep(0)
        begin = time.monotonic()
        while not socket.poll(1) or time.monotonic() < begin + 0.1:  # the event loop is blocked
            assert time.monotonic() < begin + TIMEOUT_S, "the confirmation has not arrived"
            node.turn()
        assert (await listening).is_confirmed

    run(use, node)


def test_a_slow_client_looks_for_a_confirmation_behind_other_messages_at_the_timeout(
    node: PublishingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def use(receiving: Receiver) -> None:
        await subscribed(node, receiving, Inbox("news", 100, "drop_oldest"))
        (socket,), take, delays = receiving._sockets.values(), receiving._take, []
        monkeypatch.setattr(receiver, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + sum(delays)))

        def take_slowly(*arguments: Any) -> None:
            take(*arguments)
            delays.append(receiver._TURN_S_MAX)
            while receiving._confirmations and not socket.poll(1):
                node.turn()

        for _ in range(8):
            node.publish(NEWS, b"1")
            node.turn()
        assert socket.poll(int(1_000 * TIMEOUT_S))
        monkeypatch.setattr(receiving, "_take", take_slowly)
        assert (await listen(receiving, TOPIC, Inbox("news", 100, "drop_oldest"), 0)).is_confirmed

    run(use, node)


def test_a_subscription_ends_when_it_is_garbage_collected(node: PublishingNode) -> None:
    async def use(receiver: Receiver) -> None:
        client: Any = None
        subscription = AsyncSubscription(client, Inbox("news", 10, "drop_oldest"), Values(None), None)
        beginning = asyncio.ensure_future(subscription._begin(receiver, TOPIC, TIMEOUT_S))
        await node.until(beginning.done, "the subscription is confirmed")
        assert node.broadcaster.receivers == 1
        del subscription, beginning
        gc.collect()
        await node.until(lambda: node.broadcaster.receivers == 0, "there is no subscriber")

    run(use, node)


def test_unsubscribing_in_a_forked_child_does_not_affect_the_parent(
    node: PublishingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriber, "SILENT_S", float("inf"))  # else a silent connection would be replaced

    async def use(receiver: Receiver) -> None:
        inbox = Inbox("news", 10, "drop_oldest")
        listener = await subscribed(node, receiver, inbox)
        pid = os.fork()
        if not pid:
            try:
                receiver.end(listener)
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        node.publish(NEWS, b"1")
        await node.until(lambda: bool(inbox), "the message has arrived")

    run(use, node)


def test_a_client_subscribes_in_its_own_event_loop_only() -> None:
    async def exchange() -> AsyncNetworkClient:
        return AsyncNetworkClient((UNUSED_ADDRESS,), None)

    async def subscribe(client: AsyncClient, exchange: AsyncNetworkClient) -> None:
        client._network_client = exchange
        await client.subscribe("news")

    loop = asyncio.new_event_loop()
    made = loop.run_until_complete(exchange())
    client = AsyncClient(UNUSED_ADDRESS)
    with pytest.raises(ClientClosed, match="another event loop"):
        asyncio.run(subscribe(client, made))
    client._network_client = None
    made.close("the test is over")
    loop.close()


def test_a_receiver_can_be_closed_after_its_event_loop() -> None:
    async def begin(exchange: Any) -> tuple[Receiver, Any]:
        receiver = Receiver(lambda: exchange, asyncio.get_running_loop())
        subscription = AsyncSubscription(exchange, Inbox("news", 10, "drop_oldest"), Values(None), None)
        waiting = (
            asyncio.ensure_future(subscription._begin(receiver, TOPIC, TIMEOUT_S)),
            asyncio.ensure_future(subscription.get()),
        )
        await asyncio.sleep(0)
        return receiver, waiting

    loop = asyncio.new_event_loop()
    receiver, waiting = loop.run_until_complete(begin(StaticNetworkClient(UNUSED_ADDRESS)))
    loop.close()
    receiver.close()
    assert receiver._direct.is_closed
    for task in waiting:
        task._log_destroy_pending = False  # the warning is expected here


def test_a_subscription_begins_with_the_present_table_of_its_client(node: PublishingNode) -> None:
    """A receiver without subscriptions has no ticks in which it would adopt that table."""

    async def main() -> None:
        client: Any = StaticNetworkClient(UNUSED_ADDRESS)
        idle = Receiver(lambda: client, asyncio.get_running_loop())
        client.core.table = StaticNetworkClient(node.address).core.table
        try:
            idle.listen(TOPIC, Inbox("news", 10, "drop_oldest"), TIMEOUT_S, lambda error: None)
            assert list(idle._subscriber.links) == [node.address]
        finally:
            idle.close()

    asyncio.run(main())
