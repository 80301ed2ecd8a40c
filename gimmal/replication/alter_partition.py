"""Requests of leaders to the meta group: change the ISR or the leader of partitions, like Kafka's AlterPartition.

A node has at most one request in flight. A request contains either all queued ISR changes or all queued leadership
transfers, but never both kinds.

Requests are numbered, so that a late duplicate of an old request cannot take effect. For example, once the meta group
has decided request 7, it refuses all requests below 7.

The reply does not list the accepted changes. It only names the version of the cluster table at which the request was
decided. The leader then looks at its partition's row in that version: if the row is unchanged, the meta group has
refused the partition's ISR change.
"""

from typing import Any, NamedTuple

from gimmal.types import Incarnation


class AlterPartitionRequest(NamedTuple):
    """A numbered request with changes of several partitions.

    A change is (partition, epoch, version, ISR), or (partition, epoch, version, name of the new leader) if
    `is_transfer`. Epoch and version identify the partition's row in the cluster table, as the leader saw it.
    """

    number: int
    is_transfer: bool
    changes: tuple[tuple[Any, ...], ...]


class AlterPartitionQueue:
    """Collects the ISR and leader changes that this node wants, and batches them into requests to the meta group.

    Each incarnation of a node numbers its requests from 1.
    """

    def __init__(self) -> None:
        self._queued_isr_changes: dict[int, tuple[Any, ...]] = {}
        self._queued_transfers: dict[int, tuple[Any, ...]] = {}
        self._in_flight: AlterPartitionRequest | None = None
        self._decided_at_table_version: int | None = None
        self._needs_resend = False
        self._last_request_number = 0

    def request_isr(self, partition: int, epoch: int, version: int, in_sync: tuple[Incarnation, ...]) -> None:
        """Queue a request to make `in_sync` the ISR of a partition.

        `epoch` and `version` are those of the partition's row in the cluster table, as this node knows the row.
        """
        members = tuple((name, number) for name, number in in_sync)
        self._queued_isr_changes[partition] = (partition, epoch, version, members)

    def request_leader(self, partition: int, epoch: int, version: int, name: str) -> None:
        """Queue a request to make node `name` the leader of a partition.

        `epoch` and `version` are those of the partition's row in the cluster table, as this node knows the row.
        """
        self._queued_transfers[partition] = (partition, epoch, version, name)

    @property
    def is_due(self) -> bool:
        """Whether `take` would return a request."""
        return self._needs_resend or (
            self._in_flight is None and bool(self._queued_isr_changes or self._queued_transfers)
        )

    def take(self) -> AlterPartitionRequest | None:
        """Return the request to send now, and count it as sent. Return None if there is nothing to send.

        A new request is made only when no earlier request is in flight.
        """
        if not self.is_due:
            return None
        if self._needs_resend:
            self._needs_resend = False
            return self._in_flight
        is_transfer = bool(self._queued_transfers)
        changes = self._queued_transfers if is_transfer else self._queued_isr_changes
        self._last_request_number += 1
        self._in_flight = AlterPartitionRequest(self._last_request_number, is_transfer, tuple(changes.values()))
        self._decided_at_table_version = None
        changes.clear()
        return self._in_flight

    def on_lost(self) -> None:
        """Record that the request in flight was dropped without a reply, so that `take` returns it again."""
        self._needs_resend = self._in_flight is not None and self._decided_at_table_version is None

    def on_answer(self, number: int, version: int) -> None:
        """Record that the meta group has decided request `number` at this version of the cluster table."""
        if self._in_flight is not None and self._in_flight.number == number:
            self._decided_at_table_version = version
            self._needs_resend = False

    def settled(self, version: int) -> list[tuple[int, int]]:
        """Finish the request in flight, once this node's cluster table is new enough to show the decision.

        `version` is the version of this node's table. For each ISR change in the request, the result has the partition
        and the version that the partition's row had when the change was requested. If the row still has the same
        version, the change was refused.

        Leadership transfers are not returned, because the old leader learns their outcome from the table: the meta
        group raises the version of the row even if it refuses a transfer.
        """
        if (
            self._in_flight is None
            or self._decided_at_table_version is None
            or version < self._decided_at_table_version
        ):
            return []
        decided, self._in_flight = self._in_flight, None
        if decided.is_transfer:
            return []
        return [(partition, row_version) for partition, _, row_version, _ in decided.changes]
