"""The rows for the limits of channels. `benchmarks.channels` measures those on the number of subscriptions."""

import asyncio
from collections.abc import Sequence

from benchmarks.limits.trial import TAG, Row, Trial, padded, value_of
from gimmal import AsyncSubscription, Gap
from gimmal.client.pubsub.inbox import PENDING_BYTES_MAX, PENDING_MAX
from gimmal.errors import InvalidArgument, Overloaded, TooLarge
from gimmal.wire import limits


async def _next_is_message(subscription: AsyncSubscription) -> bool:
    """Wait for the next item, and return whether it is a message and no gap."""
    item = await subscription.get(limits.TIMEOUT_MAX_S)
    assert item is not None, "a subscriber got neither a message nor a gap"
    return not isinstance(item, Gap)


async def _fail_over(trial: Trial, channel: str, subscriptions: Sequence[AsyncSubscription]) -> None:
    """Fail over, and take the gaps that this causes, up to a message that reaches all subscribers."""
    await trial.fail_over()
    while await trial.db.publish(channel, "probe") < len(subscriptions):
        await asyncio.sleep(0.2)
    await trial.db.publish(channel, "last")
    for subscription in subscriptions:
        while isinstance(item := await subscription.get(), Gap) or (item and item.payload != "last"):
            pass


async def _unsubscribe(trial: Trial, subscriptions: Sequence[AsyncSubscription]) -> None:
    trial.begin("release")
    await asyncio.gather(*(subscription.unsubscribe() for subscription in subscriptions))
    await trial.wait_for("subscriptions", lambda count: count == 0)


async def publish_many(trial: Trial) -> None:
    """Messages and bytes of one `publish_many`, on a channel with the longest name."""
    db, channel = trial.db, padded("", limits.CHANNEL_BYTES_MAX)
    size_bytes, rest_bytes = divmod(limits.SET_MANY_BYTES_MAX, limits.PUBLISH_MAX)
    messages = [value_of(size_bytes + (number < rest_bytes)) for number in range(limits.PUBLISH_MAX)]
    subscription = await db.subscribe(channel)

    async def pass_messages() -> None:
        await db.publish_many(channel, messages)
        for _ in messages:
            assert await _next_is_message(subscription)

    await pass_messages()
    with trial.exceeding(TooLarge):
        await db.publish_many(channel, [messages[0] + b".", *messages[1:]])
    with trial.exceeding(InvalidArgument):
        await db.publish_many(channel, range(limits.PUBLISH_MAX + 1))
    with trial.exceeding(InvalidArgument):
        await db.subscribe(channel + ".")
    await _fail_over(trial, channel, [subscription])
    await pass_messages()
    await _unsubscribe(trial, [subscription])


async def fan_out(trial: Trial) -> None:
    """Size of a `publish` times the patterns that match it. Each pattern has a client of its own."""
    message, count = value_of(limits.VALUE_BYTES_MAX), limits.FAN_OUT_BYTES_MAX // limits.VALUE_BYTES_MAX
    channel = TAG + "." * count

    async def subscribe(number: int) -> AsyncSubscription:
        return await (await trial.connect()).subscribe(f"{TAG}{'.' * number}*", pattern=True)

    async def pass_message() -> None:
        await trial.db.publish(channel, message)
        reached = sum(await asyncio.gather(*map(_next_is_message, subscriptions)))
        assert reached == count, f"{reached} of {len(subscriptions)} subscribers got the message, instead of {count}"

    subscriptions = [await subscribe(number) for number in range(count)]
    await pass_message()
    subscriptions.append(await subscribe(count))
    with trial.exceeding(TooLarge):
        await trial.db.publish(channel, message)
    await subscriptions.pop().unsubscribe()
    await _fail_over(trial, channel, subscriptions)
    await pass_message()
    await _unsubscribe(trial, subscriptions)


async def patterns(trial: Trial) -> None:
    """Different patterns of a node, with the longest names. It compares them with 100 new channels at once."""
    db, channel = trial.db, f"{TAG}news"
    names = [padded(f"*[s{number}", limits.CHANNEL_BYTES_MAX - 1) + "]" for number in range(limits.PATTERNS_MAX)]
    subscriptions = await asyncio.gather(*(db.subscribe(name, pattern=True) for name in names))
    assert await db.publish(channel, 0) == len(names)
    others = [padded(number, limits.CHANNEL_BYTES_MAX - 1) + "x" for number in range(100)]
    assert not any(await asyncio.gather(*(db.publish(other, 0) for other in others)))
    with trial.exceeding(Overloaded):
        await db.subscribe("further*", pattern=True, timeout=2)
    await _fail_over(trial, channel, subscriptions)
    await _unsubscribe(trial, subscriptions)


async def _finish_overflowed(trial: Trial, subscription: AsyncSubscription, *, missed: int) -> None:
    """Fail over when all messages have arrived, check how many were dropped, and free the others."""
    marker = await trial.db.subscribe(f"{TAG}marker")  # it shares their connection
    await trial.db.publish(f"{TAG}marker", 0)
    assert await _next_is_message(marker)
    await trial.fail_over()
    first = await subscription.get()
    assert first == Gap(TAG, missed), f"the first item is {first!r:.80}"
    await _unsubscribe(trial, [subscription, marker])


async def max_pending(trial: Trial) -> None:
    """Messages that wait in a subscription."""
    db, batch = trial.db, [0] * limits.PUBLISH_MAX
    subscription = await db.subscribe(TAG, max_pending=PENDING_MAX)
    for _ in range(PENDING_MAX // len(batch)):
        await db.publish_many(TAG, batch)
    with trial.exceeding(InvalidArgument):
        await db.subscribe(TAG, max_pending=PENDING_MAX + 1)
    await db.publish_many(TAG, batch)
    await _finish_overflowed(trial, subscription, missed=len(batch))


async def pending_bytes(trial: Trial) -> None:
    """Size of the messages that wait in a subscription."""
    db, size_bytes = trial.db, 2**20
    subscription = await db.subscribe(TAG)
    for _ in range(PENDING_BYTES_MAX // size_bytes + 1):
        await db.publish(TAG, value_of(size_bytes))
    await _finish_overflowed(trial, subscription, missed=1)


ROWS: list[Row] = [publish_many, fan_out, patterns, max_pending, pending_bytes]
