"""A process that listens to a channel with some clients, each with a subscription of its own.

    python -m tests.integration.channels.listener SEEDS CHANNEL COUNT CLIENTS

The payloads are the numbers from 0 up, or lists that begin with one. It prints "listening" when all have subscribed.
When each knows what became of COUNT messages, there is a line of JSON for each: what came without a break as
[first, last], and between them gaps as how many messages they tell of.
"""

import asyncio
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, TypeAlias

import gimmal

Account: TypeAlias = list[list[int] | int | None]

ROOT = Path(__file__).resolve().parents[3]


@contextmanager
def listening(seeds: str, channel: str, count: int, clients: int = 1) -> "Iterator[Popen[str]]":
    """Start such a process; give it when it listens, and kill it at the end."""
    arguments = [seeds, channel, str(count), str(clients)]
    command = [sys.executable, "-m", "tests.integration.channels.listener", *arguments]
    with Popen(command, cwd=ROOT, stdout=PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "listening\n"
            yield process
        finally:
            process.kill()


def accounts_of(process: "Popen[str]") -> list[Account]:
    """Wait for what a process has to say of each of its subscriptions, and for its end."""
    assert process.stdout is not None
    accounts = [json.loads(line) for line in process.stdout]
    assert process.wait() == 0
    return accounts


async def listen(subscription: Any, count: int) -> Account:
    """Take events until they tell of so many messages."""
    account: Account = []
    known = 0
    async for event in subscription:
        if isinstance(event, gimmal.Gap):
            account.append(event.missed)
            known += event.missed or 0
        else:
            number = event.payload[0] if isinstance(event.payload, list) else event.payload
            last = account[-1] if account else None
            if isinstance(last, list) and last[1] == number - 1:
                last[1] = number
            else:
                account.append([number, number])
            known += 1
        if known >= count:
            break
    return account


async def main() -> None:
    """Listen, and tell."""
    seeds, channel, count, clients = sys.argv[1:]
    connected = [await gimmal.connect_async(seeds, timeout=60.0) for _ in range(int(clients))]
    subscriptions = [await client.subscribe(channel) for client in connected]
    print("listening", flush=True)
    for account in await asyncio.gather(*(listen(subscription, int(count)) for subscription in subscriptions)):
        print(json.dumps(account), flush=True)
    for client in connected:
        await client.close()


if __name__ == "__main__":
    asyncio.run(main())
