"""Messages between processes. Lists and streams deliver each one. Subscribers may miss some at the kill."""

import asyncio
import threading

from redis_packages.caches import configure_django
from redis_packages.pacing import STEPS, assert_each_ran_once, async_steps, record, recorded, wait_until

_PROBE = -1
_LAST = range(STEPS, STEPS + 10)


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
    """Start a member of a group, and return a function that sends to the group from another layer."""
    configure_django()
    layer, other = layer_class(hosts=[url]), layer_class(hosts=[url])
    channel = await layer.new_channel()
    await layer.group_add("chat", channel)

    async def receive():
        while True:
            record((await layer.receive(channel))["number"])

    other.receiver = asyncio.create_task(receive())
    return lambda number: other.group_send("chat", {"type": "chat", "number": number})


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
            record(data[0] if isinstance(data, list) else data)

    socketio.Server(client_manager=(manager := Manager(url)), async_mode="threading")
    threading.Thread(target=manager.initialize).start()
    other = socketio.RedisManager(url, write_only=True)
    await _assert_subscriber_recovers(lambda number: asyncio.to_thread(other.emit, "chat", number))


async def _faststream(url, subscription, **destination):
    from faststream.redis import RedisBroker

    broker = RedisBroker(url)

    @broker.subscriber(**subscription)
    async def receive(number: int):
        record(number)

    await broker.start()
    return lambda number: broker.publish(number, **destination)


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
