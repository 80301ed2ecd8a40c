"""Decides whether the writes for a node *linger*: whether a busy client delays them to send a larger request.

Each request costs a node a turn of its event loop, messages to its followers and a disk sync, however few writes it
contains. Larger requests are therefore cheaper per write.

Lingering adds little delay, because a leader replicates only one batch at a time. Writes that arrive during a batch
would have to wait at the node anyway. So the client keeps these writes in its queue until the node's next reply, and
then sends them together. Nagle's algorithm (RFC 896) has the same idea. The term comes from Kafka's `linger.ms`.

Reasons and figures: `docs/internals/decisions-cluster.md#client-batches`.
"""

from typing import Any, Final

from gimmal.client.core.calls import Call
from gimmal.client.parameters import LINGER_TIMEOUT_MIN_S
from gimmal.types import Operation
from gimmal.wire.commands import COMMANDS

BUSY_OPERATIONS: Final = 50
"""The number of unanswered operations above which a client counts as busy, and lets its writes wait for a batch.

With fewer operations, waiting would only add latency, because the batches would stay small anyway.
"""

FULL_BATCH: Final = 200
"""The number of operations at which a batch is sent without waiting for more writes.

A larger batch would hardly reduce the cost per write.
"""


def may_linger(queue: list[Operation], call_by_number: dict[int, Call[Any]]) -> bool:
    """Return whether the operations in a node's send queue may wait for a larger batch.

    They may wait only if the client is busy (`BUSY_OPERATIONS`), and the batch is not full yet (`FULL_BATCH`).
    `call_by_number` has all unanswered operations of the client.

    Operations must keep their order. So each of the following operations keeps the whole queue from waiting:

    - a read;
    - an operation whose call does not have `may_linger` set, or has already ended;
    - a write with such a short timeout that lingering would use up much of it;
    - a transaction. Lingering waits for a reply to the writes in flight, but these writes may themselves be waiting for
      the transaction to release its locks.
    """
    if len(call_by_number) <= BUSY_OPERATIONS or len(queue) >= FULL_BATCH:
        return False
    for operation in queue:
        call = call_by_number.get(operation[0])
        if call is None or not (call.is_write and call.may_linger and call.timeout >= LINGER_TIMEOUT_MIN_S):
            return False
        if COMMANDS[operation[5][0]].has_steps:
            return False
    return True
