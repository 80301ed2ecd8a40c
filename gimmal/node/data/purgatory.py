"""Queues operations for partitions whose new leader, this node, does not know yet what is committed."""

import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from gimmal.node.clients import Replies, Usage
from gimmal.node.data.memory import MemoryLimiter
from gimmal.node.pubsub.broadcaster import Broadcaster
from gimmal.replication.replica import Replica
from gimmal.types import Command, Instant, Operation
from gimmal.wire import limits
from gimmal.wire.messages import Refusal

OPERATION_BYTES_MIN: Final = 4_096
"""What each operation counts at least. This limits their number, because all of them may run in one turn."""

_OPERATION_BYTES: Final = 320
_CHECK_EVERY_S: Final = 1.0


class DelayedOperations:
    """Operations by partition, in the order of their arrival.

    `expires_at_s` is the time at which the present operation times out at its client. The data plane sets it for each
    request, and `take` sets it for each delayed operation.
    """

    def __init__(self, memory: Usage) -> None:
        self.expires_at_s = math.inf
        self._memory = memory
        self._count = 0
        self._check_at_s = 0.0
        self._by_partition: dict[int, list[tuple[float, bytes, Operation]]] = {}

    def __bool__(self) -> bool:
        return self._count > 0

    def add(self, partition: int, peer: bytes, operation: Operation) -> bool:
        """Queue an operation; return False if its client has too many."""
        if self._memory.is_exceeded_by(peer):
            return False
        self._count += 1
        self._memory.add(peer, size_of(operation))
        self._by_partition.setdefault(partition, []).append((self.expires_at_s, peer, operation))
        return True

    def take(self, partition: int) -> Iterator[tuple[bytes, Operation]]:
        """Remove and yield the operations for a partition."""
        items = self._by_partition.pop(partition, [])
        self._remove(items)
        return self._one_by_one(items)

    def _remove(self, items: list[tuple[float, bytes, Operation]]) -> None:
        self._count -= len(items)
        for _, peer, operation in items:
            self._memory.subtract(peer, size_of(operation))

    def _one_by_one(self, items: list[tuple[float, bytes, Operation]]) -> Iterator[tuple[bytes, Operation]]:
        before = self.expires_at_s
        for expires_at_s, peer, operation in items:
            self.expires_at_s = expires_at_s
            yield peer, operation
        self.expires_at_s = before

    def tick(self, now: float) -> None:
        """Remove operations that have timed out at their clients."""
        if self._count and now >= self._check_at_s:
            self._check_at_s = now + _CHECK_EVERY_S
            for partition, items in list(self._by_partition.items()):
                self._remove([item for item in items if item[0] <= now])
                left = self._by_partition[partition] = [item for item in items if item[0] > now]
                if not left:
                    del self._by_partition[partition]


def size_of(operation: Operation) -> int:
    """Return the approximate size of an operation in memory, at least `OPERATION_BYTES_MIN`."""
    return max(OPERATION_BYTES_MIN, _OPERATION_BYTES + _bytes_in(operation[-1]))


def _bytes_in(tree: Any) -> int:
    if type(tree) is bytes:
        return len(tree)
    return sum(map(_bytes_in, tree)) if type(tree) is tuple else 0


# Admits writes within the memory limits of the node.
#
# A write that does not fit is refused. If it may fit once the writes under way are applied, it waits for them.


RETRY_EVERY_S: Final = 0.01


class WaitingWrite(NamedTuple):
    """A write that waits since `since_s`. Its client gives up at `expires_at_s`."""

    since_s: float
    expires_at_s: float
    peer: bytes
    operation: Operation


class Admission:
    """The writes to the partitions that this node serves (`served`). Refusals leave through `replies`.

    `waiting` has those that wait. Call `retry` every `RETRY_EVERY_S` while there are any.
    """

    def __init__(self, name: str, memory: MemoryLimiter, served: Mapping[int, Replica], replies: Replies) -> None:
        self._name = name
        self._memory = memory
        self._served = served
        self._replies = replies
        self.waiting: deque[WaitingWrite] = deque()
        self._retried: WaitingWrite | None = None

    def admits(self, replica: Replica, peer: bytes, operation: Operation, now: Instant, expires_at_s: float) -> bool:
        """Return whether to propose a write now. If not, it waits here, or is refused."""
        number, _, _, session, _, command = operation
        engine, retried = replica.engine, self._retried
        since_s = retried.since_s if retried is not None else now.seconds
        objection = self._memory.objection_to(engine.keys, engine.queues, command, now.unix_ms, now.seconds - since_s)
        if objection is None or engine.sessions.is_over(session, number):  # a retry needs only its reply
            return True
        if not objection.may_wait:
            self._replies.refuse(peer, number, Refusal.OUT_OF_MEMORY, f"{self._name}: {objection.reason}")
        elif self._replies.memory.delayed.is_exceeded_by(peer):
            text = "too many writes wait for free memory; retry"
            self._replies.refuse(peer, number, Refusal.OVERLOADED, f"{self._name}: {text}")
        else:
            self.waiting.append(WaitingWrite(since_s, expires_at_s, peer, operation))
            self._replies.memory.delayed.add(peer, size_of(operation))
        return False

    def retry(self, now: Instant) -> Iterator[WaitingWrite]:
        """Remove and yield the writes that do not have to wait any longer, in the order of their arrival.

        The caller executes each before it takes the next.
        """
        while self.waiting:
            write = self.waiting[0]
            replica = self._served.get(write.operation[1])
            if replica is not None and write.expires_at_s > now.seconds:
                engine, waited_s = replica.engine, now.seconds - write.since_s
                objection = self._memory.objection_to(
                    engine.keys, engine.queues, write.operation[-1], now.unix_ms, waited_s
                )
                if objection is not None and objection.may_wait:
                    return
            self._pop()
            if write.expires_at_s > now.seconds:
                self._retried = write
                yield write
                self._retried = None

    def take_all(self) -> Iterator[WaitingWrite]:
        """Remove and yield all writes that wait."""
        while self.waiting:
            yield self._pop()

    def _pop(self) -> WaitingWrite:
        write = self.waiting.popleft()
        self._replies.memory.delayed.subtract(write.peer, size_of(write.operation))
        return write


# Publishes messages, and delays those that would make a turn of the event loop too long.
#
# The first message on a channel is compared with all patterns, which takes up to 5 ms. Each matching pattern needs
# its own publication. While the limit of a turn is reached, all further messages wait for the next turn, in their
# order.


class Publisher:
    """The PUBLISH operations of one incarnation. `delayed` has those that wait, which `memory` counts."""

    def __init__(self, broadcaster: Broadcaster, memory: Usage) -> None:
        self._broadcaster = broadcaster
        self._memory = memory
        self._budget = limits.MATCHING_TURN_MAX
        self.delayed: deque[tuple[bytes, Operation]] = deque()

    @property
    def must_delay(self) -> bool:
        """Whether the next message has to wait for a later turn."""
        return self._budget <= self._broadcaster.fan_out_cost or bool(self.delayed)

    def publish(self, partition: int, command: Command) -> int:
        """Execute a PUBLISH on a led partition; return the number of receivers."""
        _, channel, payloads = command
        self._budget -= self._broadcaster.matching_cost_of(channel)
        return self._broadcaster.publish(partition, channel, payloads)

    def delay(self, peer: bytes, operation: Operation) -> bool:
        """Delay an operation to a later turn; return False if its client has too many."""
        if self._memory.is_exceeded_by(peer):
            return False
        self.delayed.append((peer, operation))
        self._memory.add(peer, size_of(operation))
        return True

    def take_delayed(self) -> Iterator[tuple[bytes, Operation]]:
        """Remove and yield the delayed operations, as long as the limit of this turn admits more."""
        while self.delayed and self._budget > self._broadcaster.fan_out_cost:
            yield self._pop()

    def take_all(self) -> Iterator[tuple[bytes, Operation]]:
        """Remove and yield all delayed operations."""
        while self.delayed:
            yield self._pop()

    def _pop(self) -> tuple[bytes, Operation]:
        peer, operation = self.delayed.popleft()
        self._memory.subtract(peer, size_of(operation))
        return peer, operation

    def reset_turn_limits(self) -> None:
        self._broadcaster.fan_out_cost = 0
        self._budget = limits.MATCHING_TURN_MAX
