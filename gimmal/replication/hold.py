"""Batching for replication: a leader's new entries *linger* while its previous batch is in flight, and leave together.

Each batch costs every replica a message, a turn and a disk sync, however few entries it has. Under load, the writes
that arrive during one round trip therefore wait, and form the next batch. Kafka calls such a wait *linger*, and TCP has
the same effect with Nagle's algorithm. `docs/explanation/decisions.md#replication-batches` gives the reasons.

A batch counts as in flight until all its writes for which a caller waits have committed. A call therefore waits only
for other calls, and never for entries that the leader has added itself, such as evictions.

Lingering only delays entries. No rule of replication depends on it, so it may end at any time. It ends

- when the previous batch has committed, or `LINGER_S` after that batch was sent;
- when the new entries fill a message;
- after `TURNS_MAX` turns with entries or acknowledgements, so that few writes pile up if the clock stands still;
- when `end` is called, for example because the cluster table has changed.
"""

from math import inf
from typing import Final

from gimmal.replication import append_pipeline
from gimmal.replication.parameters import LINGER_S
from gimmal.replication.replica import Replica

TURNS_MAX: Final = 100  # this many turns take about as long as `LINGER_S`


class Hold:
    """Decides when the next batch of a node is sent. A batch has the new entries of all partitions that it leads.

    `is_holding` says whether the last call of `releases` has decided to wait.
    """

    __slots__ = ("_ends_at_s", "_held", "_held_bytes", "_in_flight", "_turns", "is_holding")

    def __init__(self) -> None:
        self.is_holding = False
        # For each replica, the last entry for which a caller waits: in the batch that is in flight, and in the next
        # batch.
        self._in_flight: dict[Replica, int] = {}
        self._held: dict[Replica, int] = {}
        self._held_bytes = 0
        self._turns = 0
        self._ends_at_s = -inf

    def on_proposed(self, replica: Replica, size_bytes: int, *, is_awaited: bool) -> None:
        """Add the newest entry of a replica to the next batch.

        `is_awaited` says whether a caller waits until the followers have acknowledged the entry.
        """
        self._held_bytes += size_bytes
        if is_awaited:
            self._held[replica] = replica.log.last

    def end(self) -> None:
        """Stop lingering, so that the next batch is sent at the end of this turn."""
        self._ends_at_s = -inf

    def releases(self, now_s: float) -> bool:
        """Return whether the next batch should be sent now. If so, count the batch as sent.

        Call it once in each turn in which there are unsent entries.
        """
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
        self._ends_at_s = now_s + LINGER_S
        return True

    def _is_in_flight(self) -> bool:
        return any(
            replica.commit < seq and replica.leader_state is not None for replica, seq in self._in_flight.items()
        )

    def next_deadline(self) -> float:
        """Return when to call `releases` again if nothing else happens."""
        return self._ends_at_s if self.is_holding else inf
