"""Messages between processes. Lists and streams deliver each one. Subscribers may miss some at the kill."""

import asyncio
import threading
from collections import defaultdict

from redis_packages.caches import configure_django
from redis_packages.pacing import (
    PAYLOAD,
    RECEIVERS,
    STEPS,
    assert_each_ran_once,
    async_steps,
    record,
    recorded,
    wait_until,
)

_PROBE = -1
_LAST = range(STEPS, STEPS + 10)


_receivers_by_number = defaultdict(set)
_lock = threading.Lock()


def _on_message(receiver, number, payload):
    """Record a message when all receivers have it. One that a receiver gets again is recorded twice."""
    with _lock:
        receivers = _receivers_by_number[number]
        is_repeated = receiver in receivers and number >= 0  # probes are sent repeatedly
        receivers.add(receiver)
        for _ in range(2 if is_repeated else len(receivers) == RECEIVERS):
            record(number, payload)


async def _assert_subscriber_recovers(publish):
    """Check that no message arrives twice, and that all arrive before the kill and after the recovery."""

    async def until_subscribed(probe):
        while probe not in recorded():
            await publish(probe)
            await asyncio.sleep(0.5)

    await until_subscribed(_PROBE)
    async for step in async_steps():
        await publish(step)
        if step < STEPS // 3:
            await asyncio.to_thread(wait_until, lambda step=step: step in recorded())
    await until_subscribed(2 * _PROBE)
    for number in _LAST:
        await publish(number)
    await asyncio.to_thread(wait_until, lambda: set(_LAST) <= set(recorded()))
    arrived = [number for number in recorded() if number >= 0]
    assert len(arrived) == len(set(arrived)), arrived
    print(f"{len(arrived)} of {_LAST.stop} messages arrived")


async def _channel_layers(layer_class, url):
    """Start the members of a group, and return a function that sends to the group from another layer."""
    configure_django()
    layer, other = layer_class(hosts=[url]), layer_class(hosts=[url])

    async def receive(channel):
        while True:
            _on_message(channel, *(await layer.receive(channel))["content"])

    other.receivers = []
    for _ in range(RECEIVERS):
        await layer.group_add("chat", channel := await layer.new_channel())
        other.receivers.append(asyncio.create_task(receive(channel)))
    return lambda number: other.group_send("chat", {"type": "chat", "content": [number, PAYLOAD]})


async def channels(url):
    from channels_redis.core import RedisChannelLayer

    send = await _channel_layers(RedisChannelLayer, url)
    async for step in async_steps():
        await send(step)
    await asyncio.to_thread(assert_each_ran_once)


async def channels_pubsub(url):
    from channels_redis.pubsub import RedisPubSubChannelLayer

    await _assert_subscriber_recovers(await _channel_layers(RedisPubSubChannelLayer, url))


async def socketio(url):
    import socketio

    class Manager(socketio.RedisManager):
        def _handle_emit(self, message):
            data = message["data"]
            _on_message(self, **(data[0] if isinstance(data, list) else data))

    for _ in range(RECEIVERS):
        socketio.Server(client_manager=(manager := Manager(url)), async_mode="threading")
        threading.Thread(target=manager.initialize).start()
    other = socketio.RedisManager(url, write_only=True)
    await _assert_subscriber_recovers(
        lambda number: asyncio.to_thread(other.emit, "chat", {"number": number, "payload": PAYLOAD})
    )


async def _faststream(url, subscription, **destination):
    from faststream.redis import RedisBroker

    async def started():
        broker = RedisBroker(url)

        @broker.subscriber(**subscription)
        async def receive(number: int, payload: str):
            if "list" in destination or getattr(subscription.get("stream"), "group", None):  # its receivers compete
                record(number, payload)
            else:
                _on_message(broker, number, payload)

        await broker.start()
        return broker

    brokers = [await started() for _ in range(RECEIVERS)]
    return lambda number: brokers[0].publish({"number": number, "payload": PAYLOAD}, **destination)


async def faststream_channel(url):
    await _assert_subscriber_recovers(await _faststream(url, {"channel": "numbers"}, channel="numbers"))


async def faststream_list(url):
    publish = await _faststream(url, {"list": "numbers"}, list="numbers")
    async for step in async_steps():
        await publish(step)
    await asyncio.to_thread(assert_each_ran_once)


async def faststream_stream(url):
    from faststream.redis import StreamSub

    publish = await _faststream(url, {"stream": StreamSub("numbers", last_id="0")}, stream="numbers")
    async for step in async_steps():
        await publish(step)
    await asyncio.to_thread(assert_each_ran_once)


async def faststream_group(url):
    from faststream.redis import StreamSub

    publish = await _faststream(url, {"stream": StreamSub("numbers", group="all", consumer="one")}, stream="numbers")
    async for step in async_steps():
        await publish(step)
    await asyncio.to_thread(assert_each_ran_once)
