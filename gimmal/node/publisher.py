"""Publishes messages, and delays those that would make a turn of the event loop too long.

The first message on a channel is compared with all patterns, which takes up to 5 ms. Each matching pattern needs
its own publication. While the limit of a turn is reached, all further messages wait for the next turn, in their order.
"""

from collections import deque
from collections.abc import Iterator

from gimmal.leader.peer_memory import Usage
from gimmal.node.delayed_operations import size_of
from gimmal.pubsub.broadcaster import Broadcaster
from gimmal.types import Command, Operation
from gimmal.wire import limits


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

    def end_turn(self) -> None:
        """Reset the limit of one turn."""
        self._broadcaster.fan_out_cost = 0
        self._budget = limits.MATCHING_TURN_MAX
