"""A subscriber of the channel rows, in a process of its own: `channels_listener SYSTEM ADDRESS CHANNEL`.

None may be missing and none may come twice, and they come in order, but for those of Redis: many tasks of redis-py
publish on many connections. Else it ends with an error, and the row fails. It prints a line when it listens, and one
at each message that is marked: how many came so far, and the p50 and p99, in milliseconds, of the time on the way of
those since the last line that carry the time of their publishing.
"""

import asyncio
import sys
from collections.abc import Callable
from statistics import quantiles
from time import monotonic_ns
from typing import Any

import msgpack
import redis
import zmq

import gimmal
from benchmarks.workload import VALUE_BYTES, WrongAnswerError

MARK, NO_MARK = b"!", b"."
PENDING_MAX = 1_000_000
_NUMBER = slice(0, 16)
_TIMED = 16
_TIME = slice(17, 37)
_AT = ord("@")


def payload_of(number: int, *, is_marked: bool, is_timed: bool = False) -> bytes:
    """Return the message with a number, 100 bytes long."""
    time = b"@%020d" % monotonic_ns() if is_timed else b"."
    return (b"%016d" % number + time).ljust(VALUE_BYTES - 1, b".") + (MARK if is_marked else NO_MARK)


class Checker:
    """What one subscriber has got."""

    def __init__(self, name: str, say: Callable[[str], None]) -> None:
        self.count = 0
        self._name = name
        self._say = say
        self._times_ns: list[int] = []
        self._early: set[int] = set()

    def take(self, payload: bytes) -> None:
        """Take the next message.

        Raises:
            WrongAnswerError: it is another one.
        """
        number = int(payload[_NUMBER])
        if number != self.count:
            if self._name != "redis" or number < self.count or number in self._early:
                raise WrongAnswerError(self._name, "the subscriber", payload, f"message {self.count}")
            self._early.add(number)
            return
        self.count += 1
        if self._early:
            while self.count in self._early:
                self._early.remove(self.count)
                self.count += 1
            self.tell()
        if payload[_TIMED] == _AT:
            self._times_ns.append(monotonic_ns() - int(payload[_TIME]))
        if payload.endswith(MARK):
            self.tell()

    def tell(self) -> None:
        """Print how many came, and how long they took."""
        times_ns, self._times_ns = self._times_ns, []
        cuts = quantiles(times_ns, n=100, method="inclusive") if len(times_ns) > 1 else [0.0] * 99
        self._say(f"{self.count} {cuts[49] / 1e6} {cuts[98] / 1e6}")


async def hear_gimmal(address: str, channel: str, checker: Checker) -> None:
    """Listen with the asyncio client."""
    async with gimmal.connect_async(address) as db:
        subscription = await db.subscribe(channel, max_pending=PENDING_MAX)
        checker.tell()
        async for event in subscription:
            if isinstance(event, gimmal.Gap):
                raise WrongAnswerError("gimmal", channel, event, f"message {checker.count}")
            checker.take(event.payload)


def hear_redis(address: str, channel: str, checker: Checker) -> None:
    """Listen with the blocking client, which is the faster one."""
    host, _, port = address.rpartition(":")
    client: Any = redis.Redis(host=host, port=int(port), protocol=2, socket_timeout=None)
    subscription = client.pubsub()
    subscription.subscribe(channel)
    for message in subscription.listen():
        if message["type"] == "subscribe":
            checker.tell()
        else:
            checker.take(message["data"])


def hear_floor(address: str, channel: str, checker: Checker) -> None:
    """Listen with a bare SUB socket. The node says nothing to who subscribes, so its first message is an empty one."""
    context = zmq.Context()
    socket = context.socket(zmq.SUB)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.subscribe(channel.encode())
    socket.connect(f"tcp://{address}")
    while True:
        socket.recv()
        payloads = msgpack.unpackb(socket.recv())
        if not payloads:
            checker.tell()
        for payload in payloads:
            checker.take(payload)


def main() -> None:
    """Listen until somebody ends this process."""
    system, address, channel = sys.argv[1:]
    checker = Checker(system, lambda line: print(line, flush=True))
    if system.startswith("gimmal"):
        asyncio.run(hear_gimmal(address, channel, checker))
    else:
        {"redis": hear_redis, "floor": hear_floor}[system](address, channel, checker)


if __name__ == "__main__":
    main()
