"""Finds out whether an operation without a reply is lost or only slow, so that the client sends no needless copy.

A copy of a slow operation would queue behind the first one, and give the link, the leader and the followers the same
work again. So the client sends an `Inquiry` with its number instead. A connection keeps its order in both directions:
the inquiry follows the operation, and the node's reply to it follows the replies that it has sent before. If the node
then reports the operation as `Missing`, it is neither on its way, nor in progress, nor answered.

Silence means nothing: the inquiry may wait behind the same bytes. `gimmal.client.core.pending` repeats it with growing
pauses, and at once on a new connection. The other side is `gimmal.node.data.inquiries`.
"""

from collections.abc import Container, Iterator
from itertools import islice

from gimmal.client.core.routing import Link
from gimmal.wire import limits
from gimmal.wire.messages import Missing


class Inquiries:
    """The inquiries of one client. Each has a serial number, from 1 up."""

    def __init__(self) -> None:
        self.unsent: dict[Link, dict[int, int]] = {}  # the partition of each operation to ask about, by its number
        # The first inquiry after the latest attempt of an operation. An earlier one says nothing about that attempt.
        self._first_serial_by_number: dict[int, int] = {}
        self._next_serial = 1

    def add(self, link: Link, number: int, partition: int) -> None:
        """Ask about an operation in flight as soon as its link is writable."""
        self._first_serial_by_number.setdefault(number, self._next_serial)
        self.unsent.setdefault(link, {})[number] = partition

    def on_attempt_over(self, number: int) -> None:
        """Ignore the replies to the inquiries so far: the operation was refused, or is sent again."""
        self._first_serial_by_number.pop(number, None)

    def is_open(self, number: int) -> bool:
        """Return whether the client wants to know what became of the latest attempt of an operation."""
        return number in self._first_serial_by_number

    def take(self) -> Iterator[tuple[Link, int, tuple[tuple[int, int], ...]]]:
        """Remove and yield the link, the serial number and the operations of each inquiry that can be sent now."""
        for link in [link for link in self.unsent if link.is_ready]:
            operations = (operation for operation in self.unsent.pop(link).items() if self.is_open(operation[0]))
            while batch := tuple(islice(operations, limits.INQUIRY_OPERATIONS_MAX)):
                self._next_serial += 1
                yield link, self._next_serial - 1, batch

    def lost(self, reply: Missing) -> list[int]:
        """Return the operations of a reply that the client has not sent again since that inquiry."""
        firsts = self._first_serial_by_number
        return [
            number for number in dict.fromkeys(reply.numbers) if self.is_open(number) and firsts[number] <= reply.serial
        ]

    def forget_finished(self, *pending: Container[int]) -> None:
        """Drop the operations that have ended, which are those in none of `pending`."""
        firsts = self._first_serial_by_number.items()
        self._first_serial_by_number = {
            number: serial for number, serial in firsts if any(number in one for one in pending)
        }
        self.unsent = {
            link: kept
            for link, operations in self.unsent.items()
            if (kept := {number: partition for number, partition in operations.items() if self.is_open(number)})
        }
