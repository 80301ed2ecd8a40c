"""The memory that transactions may use beyond the limits of a node, so that workers can empty a full one.

A transaction first needs memory, and frees some only when it has committed, often in another partition. So:

- Steps that add nothing are accepted like a delete. Their PREPARE and their decision are only *bookkeeping*, which
  ends with the transaction.
- A transaction with an ACK may use the reserve, a tenth of each limit. All such transactions share it.
- So may the workers on lists: a move often creates its destination, and a pop may have to put its items back.
"""

from typing import Final

from gimmal.node.data.memory import WAIT_S_MAX, MemoryLimiter, Objection
from gimmal.node.leader.leadership import Leadership
from gimmal.replication.replica import Replica
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.lists import MOVE, PUT_BACK
from gimmal.store.memory.growth import adds_nothing, growth, growth_of_steps
from gimmal.store.queues.commands import DECLARE_FOR_ACK
from gimmal.store.transactions.commands import ACK_MARK, COMMIT
from gimmal.store.transactions.state import DECISION_BYTES
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS

RESERVE_PERCENT: Final = 10

HELD_BYTES_MAX = 16 * 1024 * 1024
"""Size of a leader's prepared transactions, and that of its decisions, from which on further ones count like data."""

_NO_RESERVE: Final = Footprint()


class Reserve:
    """Decides whether a write fits into the memory. Only for workers does it differ from `MemoryLimiter`."""

    def __init__(self, leadership: Leadership, memory: MemoryLimiter) -> None:
        self._leadership: Final = leadership
        self._memory: Final = memory

    def objection_to(self, replica: Replica, command: Command, waited_s: float) -> Objection | None:
        """Return why a write is not accepted, or None if it is. `waited_s` is how long it has waited already."""
        keys, queues, now_ms = replica.engine.keys, replica.engine.queues, self._leadership.now.unix_ms
        has_reserve = may_use_reserve(command)
        excess = self._memory.part_of_limits(RESERVE_PERCENT) if has_reserve else _NO_RESERVE
        objection = self._memory.objection_to(keys, queues, command, now_ms, waited_s, excess)
        if objection is None:
            return None
        if self._adds_nothing(replica, command):
            return None if self._may_hold_more(command) else objection
        if not has_reserve:
            return objection
        if waited_s < WAIT_S_MAX:  # the bookkeeping of the others usually ends within milliseconds
            return Objection(objection.reason, may_wait=True)
        if not self._may_hold_more(command):
            return objection
        # The others may all wait here too, each with a part prepared. Then only their data can count.
        excess.size_bytes += self.bookkeeping_bytes(replica, command)
        return self._memory.objection_to(keys, queues, command, now_ms, waited_s, excess)

    def _adds_nothing(self, replica: Replica, command: Command) -> bool:
        keys, queues, now_ms = replica.engine.keys, replica.engine.queues, self._leadership.now.unix_ms
        return COMMANDS[command[0]].has_steps and adds_nothing(keys, queues, now_ms, command[-1])

    def _may_hold_more(self, command: Command) -> bool:
        """Return whether the bookkeeping of a write is excused. A COMMIT ends PREPAREs, so they do not stop it."""
        states = [replica.engine.transactions for replica in self._leadership.served.values()]
        if command[0] == COMMIT:
            return sum([len(state.decisions) for state in states]) * DECISION_BYTES < HELD_BYTES_MAX
        return sum([state.held_bytes for state in states]) < HELD_BYTES_MAX

    def bookkeeping_bytes(self, replica: Replica, command: Command) -> int:
        """Return the memory that transactions take on this node and will not keep, with that of a further command."""
        replicas = self._leadership.replica_manager.replicas.values()
        size_bytes = sum([_bookkeeping_of(one.engine) for one in replicas])
        if COMMANDS[command[0]].has_steps:
            keys, queues = replica.engine.keys, replica.engine.queues
            size_bytes += growth(keys, queues, command)[1] - growth_of_steps(keys, queues, command[-1])[1]
        return size_bytes


def may_use_reserve(command: Command) -> bool:
    """Return whether a write is that of a worker, such as a step with an ACK. A liar gains only the reserve."""
    if COMMANDS[command[0]].has_steps:
        transaction: bytes = command[1]
        return transaction.startswith(ACK_MARK)
    code: int = command[0]
    return code in (DECLARE_FOR_ACK, MOVE, PUT_BACK)


def _bookkeeping_of(engine: Engine) -> int:
    state = engine.transactions
    kept_bytes = sum([growth_of_steps(engine.keys, engine.queues, one.steps)[1] for one in state.prepared.values()])
    return state.held_bytes - kept_bytes + len(state.decisions) * DECISION_BYTES
