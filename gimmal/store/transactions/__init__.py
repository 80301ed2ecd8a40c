"""The transactions of one partition: two-phase commit with presumed abort.

    participant    PREPARE: try the steps, store them, lock     FINISH: apply, unlock     ABORT: unlock
    coordinator    COMMIT: try, apply, store the decision       FORGET: drop it           RESOLVE: has it aborted?

`steps` tries and applies the steps, `state` has the prepared transactions with their locks, and `commands` the rows.
`gimmal.client.transactions` sends PREPARE and COMMIT, and `gimmal.node.transactions` the rest.
`docs/internals/two-phase-commit.md` explains the protocol. `backups` has the read with which a backup detects a
split transaction. `read_versions` has the reads of transactions, and the step that checks them.
`advisory_locks` lets a transaction finish on a busy key. `bulk` has the steps that rename a key or remove a range.
"""

from gimmal.store.transactions import advisory_locks, backups, read_versions
from gimmal.store.transactions.commands import PART
from gimmal.store.transactions.state import Transactions

__all__ = ["PART", "Transactions", "advisory_locks", "backups", "read_versions"]
