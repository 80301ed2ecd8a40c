"""Finds out whether an unanswered operation is lost or only slow, so that the client does not resend it needlessly.

If the client resent a slow operation, the duplicate would queue behind the original, and would double the work of the
network, the leader and the followers. Instead, the client sends an `Inquiry`, which contains only the number and the
partition of the operation. The node replies with a `Missing` message, which lists the operations that the node is not
working on.

An operation that is listed there, and still has no reply, is certainly lost. The reason is that a connection delivers
messages in order. The operation cannot be on its way to the node, because it was sent before the inquiry. Its reply
cannot be on the way back either, because that reply would have arrived before the `Missing` message.

An unanswered inquiry proves nothing, because the inquiry may be queued behind the slow operation.
`gimmal.client.core.pending` repeats the inquiry with growing pauses, and immediately after a reconnect.
`gimmal.node.data.inquiries` answers inquiries.
"""

from collections.abc import Container, Iterator
from itertools import islice

from gimmal.client.core.routing import Link
from gimmal.wire import limits
from gimmal.wire.messages import Missing


class Inquiries:
    """Tracks which operations a client is asking about. Each inquiry has a serial number, starting at 1."""

    def __init__(self) -> None:
        self.unsent: dict[Link, dict[int, int]] = {}  # the partition of each operation to ask about, by its number
        # For each operation, the serial number of the first inquiry after its latest attempt. Replies to earlier
        # inquiries say nothing about that attempt.
        self._first_inquiry_serial_by_operation: dict[int, int] = {}
        self._next_serial = 1

    def add(self, link: Link, number: int, partition: int) -> None:
        """Queue an inquiry about an operation in flight. It is sent as soon as the link is writable."""
        self._first_inquiry_serial_by_operation.setdefault(number, self._next_serial)
        self.unsent.setdefault(link, {})[number] = partition

    def on_attempt_over(self, number: int) -> None:
        """Ignore replies to earlier inquiries about an operation, because it was refused or is being sent again."""
        self._first_inquiry_serial_by_operation.pop(number, None)

    def is_open(self, number: int) -> bool:
        """Return whether an inquiry about the latest attempt of an operation is queued or has been sent."""
        return number in self._first_inquiry_serial_by_operation

    def take(self) -> Iterator[tuple[Link, int, tuple[tuple[int, int], ...]]]:
        """Remove the queued inquiries of all writable links, and yield each as (link, serial number, operations)."""
        for link in [link for link in self.unsent if link.is_ready]:
            operations = (operation for operation in self.unsent.pop(link).items() if self.is_open(operation[0]))
            while batch := tuple(islice(operations, limits.INQUIRY_OPERATIONS_MAX)):
                self._next_serial += 1
                yield link, self._next_serial - 1, batch

    def lost(self, reply: Missing) -> list[int]:
        """Return the numbers of the operations that a `Missing` reply proves to be lost.

        An operation that was sent again after the inquiry is left out, because the reply is about its earlier attempt.
        """
        firsts = self._first_inquiry_serial_by_operation
        return [
            number for number in dict.fromkeys(reply.numbers) if self.is_open(number) and firsts[number] <= reply.serial
        ]

    def forget_finished(self, *pending: Container[int]) -> None:
        """Drop the inquiries about finished operations.

        An operation is finished if its number is in none of the containers in `pending`.
        """
        firsts = self._first_inquiry_serial_by_operation.items()
        self._first_inquiry_serial_by_operation = {
            number: serial for number, serial in firsts if any(number in one for one in pending)
        }
        self.unsent = {
            link: kept
            for link, operations in self.unsent.items()
            if (kept := {number: partition for number, partition in operations.items() if self.is_open(number)})
        }
