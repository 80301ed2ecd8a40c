"""Serializes the state of two-phase commits for a snapshot (`gimmal.store.snapshot`). Locks follow from the steps.

PREPARED   id, coordinator, at_ms, deadline_ms, steps
DECISION   id, participants
DECIDED    `Transactions.decided_last`, if it is not 0
PAUSE      backup, until_ms
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from gimmal.store.transactions.commands import ID, PARTICIPANTS, PARTITION
from gimmal.store.transactions.state import Prepared, Transactions, decision_bytes, prepared_bytes
from gimmal.wire.commands import STEPS
from gimmal.wire.messages import Wire
from gimmal.wire.schema import NATURAL, POSITIVE, Row

PREPARED: Final = 32
DECISION: Final = 33
DECIDED: Final = 38
PAUSE: Final = 39

_NUMBERS_BYTES: Final = 24
_SHAPES: Final = {
    PREPARED: Row(ID, PARTITION, NATURAL, NATURAL, STEPS),
    DECISION: Row(ID, PARTICIPANTS),
    DECIDED: Row(POSITIVE),
    PAUSE: Row(POSITIVE, NATURAL),
}
KINDS: Final = tuple(_SHAPES)


@dataclass
class FrozenTransactions:
    """A copy of the tables of `Transactions`. Their values are immutable."""

    prepared: dict[bytes, Prepared]
    decisions: dict[bytes, tuple[int, ...]]
    decided_last: int = 0
    pauses: dict[int, int] = field(default_factory=dict)

    def items(self) -> Iterator[tuple[Wire, int]]:
        """Yield each item with its approximate size in bytes."""
        for transaction, prepared in self.prepared.items():
            yield (PREPARED, transaction, *prepared), prepared_bytes(prepared.steps)
        for transaction, participants in self.decisions.items():
            yield (DECISION, transaction, participants), decision_bytes(participants)
        if self.decided_last:
            yield (DECIDED, self.decided_last), _NUMBERS_BYTES
        for backup, until_ms in self.pauses.items():
            yield (PAUSE, backup, until_ms), _NUMBERS_BYTES

    def take(self, item: Wire) -> None:
        """Add an item of one of `KINDS`. Raises ValueError if it is malformed."""
        kind, first, *fields = item
        known = self.prepared if kind == PREPARED else self.decisions
        if not _SHAPES[kind].accepts(item[1:]) or first in known or not item[-1]:
            raise ValueError("invalid snapshot: malformed transaction")
        if kind == PREPARED:
            self.prepared[first] = Prepared(*fields)
        elif kind == DECISION:
            self.decisions[first] = fields[0]
        elif kind == DECIDED:
            self.decided_last = first
        else:
            self.pauses[first] = fields[0]

    def load_into(self, state: Transactions) -> None:
        """Add the transactions to a state that has none."""
        for transaction, prepared in self.prepared.items():
            state.add_prepared(transaction, prepared)
        for transaction, participants in self.decisions.items():
            state.set_decision(transaction, participants)
        state.decided_last, state.pauses = self.decided_last, self.pauses


def freeze(state: Transactions) -> FrozenTransactions:
    """Return a copy that later entries do not change."""
    return FrozenTransactions(state.prepared.copy(), state.decisions.copy(), state.decided_last, dict(state.pauses))
