"""The routes of a node behind real sockets. The node runs inside the test, so that its limits can be small."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

import gimmal
from gimmal.node.clocks import read_clocks
from gimmal.node.config import NodeConfig
from gimmal.node.core import NodeCore
from gimmal.node.pubsub import outboxes
from gimmal.node.run import serve
from gimmal.node.server import Server
from gimmal.system.ports import free_places
from gimmal.wire import limits, topics
from gimmal.wire.messages import ErrorReply
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.source_only


@pytest.fixture(params=["direct", "relayed"], autouse=True)
def is_relayed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    monkeypatch.setattr(limits, "DIRECT_LINKS_MAX", 0 if request.param == "relayed" else 10)
    return not limits.DIRECT_LINKS_MAX


@asynccontextmanager
async def node() -> AsyncIterator[tuple[Server, gimmal.AsyncClient]]:
    (place,) = free_places(1)
    config = NodeConfig(client=place.client, peer=place.peer, pubsub=place.pubsub, partitions=1, replicas=1)
    server = Server(NodeCore(config, b"", random.Random(1), read_clocks(), uuid=bytes(16)), config, None)
    running = asyncio.ensure_future(serve(server))
    try:
        async with gimmal.connect_async(place.client, timeout=PATIENCE_S) as db:
            yield server, db
    finally:
        server.stop()
        await running


def test_a_client_at_its_limit_keeps_its_subscriptions(is_relayed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LINK_RECEIVERS_MAX", 1)

    async def use() -> None:
        async with node() as (server, db), await db.subscribe("first") as first:
            with pytest.raises(gimmal.Overloaded, match="this client has reached"):
                await db.subscribe("second")
            assert await db.publish("first", 1) == 1
            assert await first.get(PATIENCE_S) == ("first", 1)
            assert bool(server._routes.relayed_descriptors) == is_relayed

    asyncio.run(use())


def test_a_link_that_misses_a_refusal_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LINK_RECEIVERS_MAX", 1)

    async def use() -> None:
        async with node() as (server, db), await db.subscribe("first"):
            send = server._fan_out.send

            def lose_once(delivery: outboxes.Delivery) -> list[outboxes.Link]:
                is_lost = type(delivery.message) is ErrorReply and not server._ended_subscribers
                return delivery.links if is_lost else send(delivery)

            monkeypatch.setattr(server._fan_out, "send", lose_once)
            with pytest.raises(gimmal.Overloaded):
                await db.subscribe("second")

    asyncio.run(use())


def test_each_message_that_a_full_queue_drops_is_reported(is_relayed: bool) -> None:
    async def use() -> None:
        async with node() as (server, db), await db.subscribe("news"):
            (link,) = server._routes._routes[topics.HEARTBEAT]
            refusal = outboxes.Delivery(topics.RECEIVER, ErrorReply(b"", 0, 0, 0, 0, "x" * 4_000), [link])
            while not server._fan_out.send(refusal):  # the client shares this thread, so it does not read
                pass
            assert is_relayed or server._fan_out.send(refusal) == [link]

    asyncio.run(use())
