"""Tells the restarted node of a local store (`gimmal.open`) which of its earlier clients have exited.

`docs/internals/decisions-data.md#timers-after-a-failover` has the reasons.

A new leader normally gives consumers some seconds to reconnect before it redelivers their messages. If only short
scripts use a local store, its node may exit before that each time, and would never redeliver them. So it does not wait
for clients from before the store was last closed, because they cannot return.
"""

from collections.abc import Callable

from gimmal.cluster.table import Table


class ClosedStore:
    """The facts that the launcher has read from the directory of a store. By default, nothing is known.

    - `has_ended` returns whether a client, by its id, was a user of the store before that was last closed.
    - `closed` has the ids of those that have ended in order, one after the other.
    - `is_first_node`: the store had no user until this node was started.
    """

    def __init__(
        self, has_ended: Callable[[bytes], bool] | None = None, *, closed: bytes = b"", is_first_node: bool = False
    ) -> None:
        # The partitions whose timers catch up with the time for which the store was closed. Operations wait meanwhile,
        # or the first ones would see a queue that is long idle, or a message in flight to a process that has exited.
        # Each partition has the last entry that its timers have proposed; 0 until they have run.
        self.catching_up: dict[int, int] = {}
        self._has_ended = has_ended
        self._closed = closed
        self._is_first_node = is_first_node
        self._led: set[int] = set()

    def runs_alone(self, table: Table | None) -> bool:
        """Return whether this is the node of a local store that has not grown into a cluster."""
        return self._has_ended is not None and table is not None and len(table.nodes) == 1

    def has_ended(self, client: bytes) -> bool:
        """Return whether a client is known to have ended."""
        return self._has_ended is not None and self._has_ended(client)

    def has_closed(self, client: bytes) -> bool:
        """Return whether a client is known to have ended in order."""
        return client in self._closed

    def on_led(self, partition: int) -> bool:
        """Record that a partition is led. Return whether it had no leader because the store was closed."""
        was_closed = self._is_first_node and partition not in self._led
        self._led.add(partition)
        return was_closed
