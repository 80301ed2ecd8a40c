"""Decides whether a busy client holds its writes for a node back, so that they leave as one larger request.

Each request costs a node a turn, messages to its followers and a sync, however few writes it has. While earlier writes
are in flight to a node, later ones would wait there anyway, behind the leader's batch (`gimmal.replication.hold`). So
they may as well collect in the client until the node's next reply, as in Nagle's algorithm (RFC 896).

Reasons and figures: `docs/explanation/decisions.md#client-batches`.
"""

from typing import Any, Final

from gimmal.client.core.calls import Call
from gimmal.client.parameters import LINGER_TIMEOUT_MIN_S
from gimmal.types import Operation
from gimmal.wire.commands import COMMANDS

BUSY_OPERATIONS: Final = 50
"""With fewer open operations, a client holds nothing back: its batches would stay small, and only leave later."""

FULL_BATCH: Final = 200
"""A larger request makes a write hardly cheaper."""


def may_linger(queue: list[Operation], call_by_number: dict[int, Call[Any]]) -> bool:
    """Return whether the operations for a node may wait, given all open operations of the client.

    One that may not wait takes all others along, so that the operations for a node keep their order. That is a read, a
    write that no caller waits for, or one with so short a timeout that the hold would take much of it. Nor may a
    transaction wait: the writes in flight may be waiting for its locks, and then no reply ends the hold.
    """
    if len(call_by_number) <= BUSY_OPERATIONS or len(queue) >= FULL_BATCH:
        return False
    for operation in queue:
        call = call_by_number.get(operation[0])
        if call is None or not (call.is_write and call.may_be_held and call.timeout >= LINGER_TIMEOUT_MIN_S):
            return False
        if COMMANDS[operation[5][0]].has_steps:
            return False
    return True
