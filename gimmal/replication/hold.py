"""Batching for replication: holds a leader's new entries while its last batch is in flight, so they leave together.

Each batch costs every replica a message, a turn and a sync, however few entries it has. Under load, the writes that
arrive during one round trip therefore wait, and form the next batch. Kafka has the same effect with one fetch in
flight, and TCP with Nagle's algorithm. Reasons: `docs/explanation/decisions.md#replication-batches`.

A batch is in flight until the writes in it for which a caller waits have committed. So a call waits only for other
calls that are in progress, and never for entries that the leader has added, such as evictions.

A hold only delays. No rule of replication depends on it, and it may end at any time. It ends

- when the last batch has committed, or `HOLD_S` after that batch has left;
- when the new entries fill a message;
- after `TURNS_MAX` turns with entries or acknowledgements, so that few writes collect if the clock stands still;
- with `end`, for example when the table has changed.
"""

from math import inf
from typing import Final

from gimmal.replication import append_pipeline
from gimmal.replication.replica import Replica

HOLD_S: Final = 0.01
TURNS_MAX: Final = 100  # they take about as long as `HOLD_S`


class Hold:
    """The hold of one node, for all partitions that it leads. `is_holding` is the decision of the last `releases`."""

    __slots__ = ("_ends_at_s", "_held", "_held_bytes", "_in_flight", "_turns", "is_holding")

    def __init__(self) -> None:
        self.is_holding = False
        # The last entry of each replica for which a caller waits, in the last batch and in the next one.
        self._in_flight: dict[Replica, int] = {}
        self._held: dict[Replica, int] = {}
        self._held_bytes = 0
        self._turns = 0
        self._ends_at_s = -inf

    def on_proposed(self, replica: Replica, size_bytes: int, *, is_awaited: bool) -> None:
        """Add the last entry of a replica to the next batch. `is_awaited`: a caller waits until followers have it."""
        self._held_bytes += size_bytes
        if is_awaited:
            self._held[replica] = replica.log.last

    def end(self) -> None:
        """Let the next batch leave at the end of this turn."""
        self._ends_at_s = -inf

    def releases(self, now_s: float) -> bool:
        """Return whether the next batch leaves now, and count it as sent then. Call it in each turn that has one."""
        self.is_holding = (
            now_s < self._ends_at_s
            and self._held_bytes < append_pipeline.BATCH_BYTES
            and self._turns < TURNS_MAX
            and self._is_in_flight()
        )
        if self.is_holding:
            self._turns += 1
            return False
        self._in_flight, self._held = self._held, {}
        self._held_bytes = self._turns = 0
        self._ends_at_s = now_s + HOLD_S
        return True

    def _is_in_flight(self) -> bool:
        return any(
            replica.commit < seq and replica.leader_state is not None for replica, seq in self._in_flight.items()
        )

    def next_deadline(self) -> float:
        """Return when to call `releases` again if nothing else happens."""
        return self._ends_at_s if self.is_holding else inf
