"""Headers of queue messages, and hooks for finished calls."""

import asyncio
import json
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import gimmal
from gimmal.client.queues import headers
from gimmal.testing import LocalCluster
from gimmal.wire import limits

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("serializer", [None, json])
def test_headers_stay_with_their_message(gimmal_cluster: LocalCluster, key: str, serializer: Any) -> None:
    with gimmal_cluster.connect(serializer=serializer) as db:
        queue = db.queue(key)
        queue.produce("a", headers={"tenant": "ä"})
        queue.produce_many(["b", 3], headers={"batch": "1"})
        queue.produce("d")
        messages = queue.consume_many(4)
        assert [message.payload for message in messages] == ["a", "b", 3, "d"]
        assert [message.headers for message in messages] == [{"tenant": "ä"}, {"batch": "1"}, {"batch": "1"}, {}]
        queue.nack(messages[0], requeue=False)
        assert [(letter.payload, letter.headers) for letter in queue.dead_letters()] == [("a", {"tenant": "ä"})]


def test_invalid_headers_are_refused() -> None:
    with pytest.raises(TypeError, match="str to str"):
        headers.encode_headers({"number": 1})  # type: ignore[dict-item]
    with pytest.raises(gimmal.TooLarge):
        headers.encode_headers({"long": "x" * headers.HEADERS_BYTES_MAX})
    with pytest.raises(gimmal.TooLarge):
        headers.join(headers.encode_headers({"a": "b"}), bytes(limits.VALUE_BYTES_MAX))
    for stored in (b"\xc1", b"\xc1\x00\x01\x07\x07", b"\xc1\xff\xff\x81"):
        with pytest.raises(gimmal.RemoteProtocolError):
            headers.split(stored)


@pytest.fixture
def calls() -> Iterator[list[gimmal.FinishedCall]]:
    """The calls of this thread. The hook fails each time, which must not change their results."""
    found, thread = list[gimmal.FinishedCall](), threading.current_thread()

    def hook(call: gimmal.FinishedCall) -> None:
        if threading.current_thread() is thread:
            found.append(call)
        raise RuntimeError

    gimmal.add_call_hook(hook)
    yield found
    gimmal.remove_call_hook(hook)


def test_a_hook_gets_each_call_once(gimmal_cluster: LocalCluster, key: str, calls: list[gimmal.FinishedCall]) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async() as db:
            assert await db.get(key) == "text"
            await db.queue(key).consume()

    with gimmal_cluster.connect() as db:
        db.set(key, "text")
        with pytest.raises(gimmal.NotAnInteger) as caught:
            db.incr(key)
        db.queue(key).produce(1)
    asyncio.run(use())
    assert [call.name for call in calls] == ["set", "incr", "produce", "get", "consume"]
    assert [call.key for call in calls] == [key] * 5
    assert [call.error for call in calls] == [None, caught.value, None, None, None]
    assert calls[0].nodes == (gimmal_cluster.addresses[gimmal_cluster.leader_of(key)],)
