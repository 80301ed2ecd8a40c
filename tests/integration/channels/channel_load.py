"""Publishers that never rest, and subscriptions to what they publish, all of which keep accounts."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import Final

import gimmal
from gimmal.errors import OperationTimeout, Unavailable
from gimmal.testing import LocalCluster
from tests.checkers.channel_ledger import ChannelLedger

PATTERN: Final = "load:*"
SUBSCRIBERS: Final = 2
EVERY_S: Final = 0.01
_PATIENCE_S: Final = 60.0


class Load:
    """One publisher for each of the `channels`; subscriptions to each of them, and one to the pattern of all."""

    def __init__(self, channels: list[str]) -> None:
        self.channels = channels
        self.ledgers = {name: ChannelLedger() for name in (*channels, PATTERN)}
        self._begun_at: dict[str, float] = {}
        self._struck_at = float("inf")
        self._heard_again_at: dict[tuple[str, str, str | bytes], float] = {}
        self._is_over = False

    # -- faults -------------------------------------------------------------------------------------------------------

    def strike(self) -> None:
        """Take what is published from now on for what comes after a fault."""
        self._struck_at = time.monotonic()
        self._heard_again_at = {}

    async def heard_again_at(self) -> float:
        """Wait until every subscription got from every channel something that was published after the fault."""
        expected = (SUBSCRIBERS + 1) * len(self.channels)  # one of them has the pattern, too
        give_up_at = time.monotonic() + _PATIENCE_S
        while len(self._heard_again_at) < expected:
            assert time.monotonic() < give_up_at, f"of {expected} only these were heard again: {self._heard_again_at}"
            await asyncio.sleep(EVERY_S)
        return max(self._heard_again_at.values())

    # -- both sides ---------------------------------------------------------------------------------------------------

    async def publish(self, client: gimmal.AsyncClient, channel: str) -> None:
        """Publish one message after the other until it is over."""
        ledgers = self.ledgers[channel], self.ledgers[PATTERN]
        for number in count():
            if self._is_over:
                return
            element = f"{channel} {number}"
            for ledger in ledgers:
                ledger.begin(element, channel)
            self._begun_at[element] = time.monotonic()
            try:
                await client.publish(channel, element)
            except (OperationTimeout, Unavailable) as error:
                if not getattr(error, "maybe_applied", False):
                    for ledger in ledgers:
                        ledger.refuse(element)
            else:
                for ledger in ledgers:
                    ledger.acknowledge(element)
            await asyncio.sleep(EVERY_S)

    async def listen(self, who: str, name: str, subscription: gimmal.AsyncSubscription) -> None:
        """Note all that a subscription gives."""
        ledger = self.ledgers[name]
        async for event in subscription:
            if isinstance(event, gimmal.Gap):
                ledger.missed(who, event.missed)
                continue
            ledger.received(who, event.payload)
            if self._begun_at[event.payload] > self._struck_at:
                self._heard_again_at.setdefault((who, name, event.channel), time.monotonic())

    async def end(self, publishing: "list[asyncio.Task[None]]") -> None:
        """Publish no more, and wait until nothing is lost: what becomes of the last messages is told late."""
        self._is_over = True
        await asyncio.gather(*publishing)
        give_up_at = time.monotonic() + _PATIENCE_S
        while time.monotonic() < give_up_at and any(ledger.check().lost for ledger in self.ledgers.values()):
            await asyncio.sleep(0.5)


@asynccontextmanager
async def load_on(cluster: LocalCluster, channels: list[str]) -> AsyncIterator[Load]:
    """Publish and listen while the `async with` block runs, and until it is known what became of every message."""
    load = Load(channels)
    async with AsyncExitStack() as stack:
        publisher, *clients = [await stack.enter_async_context(cluster.connect_async()) for _ in range(1 + SUBSCRIBERS)]
        group = await stack.enter_async_context(asyncio.TaskGroup())
        listening = []
        for number, client in enumerate(clients):
            for name in channels if number else (*channels, PATTERN):
                subscription = await client.subscribe(name, pattern=name == PATTERN, timeout=_PATIENCE_S)
                load.ledgers[name].subscribed(f"s{number}")
                listening.append(group.create_task(load.listen(f"s{number}", name, subscription)))
        publishing = [group.create_task(load.publish(publisher, channel)) for channel in channels]
        yield load
        await load.end(publishing)
        for task in listening:
            task.cancel()
