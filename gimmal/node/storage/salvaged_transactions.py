"""Disaster recovery: commits or aborts the in-doubt transactions of the replicas that `salvage` has chosen.

All nodes are stopped, so no coordinator decides any more. A transaction is finished if the final state of its
coordinator has the decision, and aborted otherwise. A coordinator drops a decision only after each participant has
committed its FINISH.

If the coordinator is missing or may lack writes, the decision may be lost. Then the transaction is aborted too, and
reported as `Undecided` with its keys and queues, so that the operator can check them.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from gimmal.node.storage.salvage import Doubt, Salvage, final_state
from gimmal.replication.stored_replicas import StoredReplica
from gimmal.store.transactions.commands import ABORT, FINISH
from gimmal.store.transactions.state import Prepared
from gimmal.wire.commands import COMMANDS

Decisions: TypeAlias = Mapping[int, frozenset[bytes]]
"""The ids of committed transactions in the replicas of one directory, by their coordinator."""


class Undecided(NamedTuple):
    """A transaction whose decision may be lost. `names` are the keys and queues of its dropped steps."""

    coordinator: int
    is_coordinator_missing: bool
    names: list[bytes]


def decisions_of(replicas: Mapping[int, StoredReplica]) -> Decisions:
    """Return the decisions of the final states. This applies the uncommitted entries, so make the survey first."""
    return {partition: frozenset(final_state(one).transactions.decisions) for partition, one in replicas.items()}


class Outcomes:
    """The ids of the transactions that were prepared, by outcome. `decisions` has an item for each directory."""

    def __init__(self, salvage: Salvage, decisions: Sequence[Decisions]) -> None:
        self.finished: set[bytes] = set()
        self.aborted: set[bytes] = set()
        self.undecided: dict[bytes, Undecided] = {}
        self._doubts = salvage.doubts
        self._decisions = {
            coordinator: decisions[source][coordinator] for coordinator, source in salvage.sources.items()
        }

    def end_all(self, replica: StoredReplica) -> None:
        """Append a FINISH or ABORT for each transaction that is prepared in a chosen replica, and apply them."""
        commands = [self._end(*item) for item in final_state(replica).transactions.prepared.items()]
        entries = tuple([(replica.last_epoch, replica.now_ms, 0, 0, 0, command) for command in commands])
        replica.append(replica.last, replica.last_epoch, entries, replica.last + len(entries))

    def _end(self, transaction: bytes, prepared: Prepared) -> tuple[object, ...]:
        coordinator = prepared.coordinator
        if transaction in self._decisions.get(coordinator, ()):
            self.finished.add(transaction)
            return FINISH, transaction, coordinator
        if coordinator in self._doubts:
            found = self.undecided.setdefault(
                transaction, Undecided(coordinator, self._doubts[coordinator] is Doubt.MISSING, [])
            )
            names = [name for step in prepared.steps for name in COMMANDS[step[0]].names(step)]
            found.names[:] = dict.fromkeys([*found.names, *names])
        else:
            self.aborted.add(transaction)
        return ABORT, transaction
