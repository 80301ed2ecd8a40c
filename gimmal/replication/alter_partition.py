"""Requests of leaders to the meta group: change the ISR or the leader of partitions, like Kafka's AlterPartition.

A node has at most one request in flight, with all pending changes of one kind. Requests are numbered, and the meta
group refuses a number that is lower than one it has decided. So a request that was answered, with any result, cannot
take effect later. The answer carries the table version at which the request was decided. If a partition row is
unchanged in that version, its change was refused.
"""

from typing import Any, NamedTuple

from gimmal.types import Incarnation


class AlterPartitionRequest(NamedTuple):
    """A numbered request with changes of several partitions.

    A change is (partition, epoch, version, ISR), or (partition, epoch, version, name of the new leader) if
    `is_transfer`. Epoch and version are those of the partition row that the leader saw.
    """

    number: int
    is_transfer: bool
    changes: tuple[tuple[Any, ...], ...]


class AlterPartitionQueue:
    """The requests of one incarnation of a node, numbered from 1."""

    def __init__(self) -> None:
        self._in_sync_sets: dict[int, tuple[Any, ...]] = {}
        self._leaders: dict[int, tuple[Any, ...]] = {}
        self._in_flight: AlterPartitionRequest | None = None
        self._answered_at_version: int | None = None
        self._is_lost = False
        self._number = 0

    def request_isr(self, partition: int, epoch: int, version: int, in_sync: tuple[Incarnation, ...]) -> None:
        """Queue an ISR change of a partition whose row has this epoch and version."""
        members = tuple((name, number) for name, number in in_sync)
        self._in_sync_sets[partition] = (partition, epoch, version, members)

    def request_leader(self, partition: int, epoch: int, version: int, name: str) -> None:
        """Queue a change of leader of a partition whose row has this epoch and version."""
        self._leaders[partition] = (partition, epoch, version, name)

    @property
    def is_due(self) -> bool:
        """Whether `take` would return a request."""
        return self._is_lost or (self._in_flight is None and bool(self._in_sync_sets or self._leaders))

    def take(self) -> AlterPartitionRequest | None:
        """Return the request to send now, once; None if one is in flight or no change is queued."""
        if not self.is_due:
            return None
        if self._is_lost:
            self._is_lost = False
            return self._in_flight
        is_transfer = bool(self._leaders)
        changes = self._leaders if is_transfer else self._in_sync_sets
        self._number += 1
        self._in_flight = AlterPartitionRequest(self._number, is_transfer, tuple(changes.values()))
        self._answered_at_version = None
        changes.clear()
        return self._in_flight

    def on_lost(self) -> None:
        """Make an unanswered request due again, under its number: the meta client has dropped it."""
        self._is_lost = self._in_flight is not None and self._answered_at_version is None

    def on_answer(self, number: int, version: int) -> None:
        """Record that a request was decided at a version of the table."""
        if self._in_flight is not None and self._in_flight.number == number:
            self._answered_at_version = version
            self._is_lost = False

    def settled(self, version: int) -> list[tuple[int, int]]:
        """Return (partition, row version) of the ISR changes that are decided in this version of the table.

        An accepted change has raised the row's version since. Changes of leader are not returned: the meta group raises
        the version of their rows in any case, and the old leader waits for that.
        """
        if self._in_flight is None or self._answered_at_version is None or version < self._answered_at_version:
            return []
        decided, self._in_flight = self._in_flight, None
        if decided.is_transfer:
            return []
        return [(partition, row_version) for partition, _, row_version, _ in decided.changes]
