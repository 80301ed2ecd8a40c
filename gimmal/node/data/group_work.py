"""A work budget for each turn of the loop, so that writes to many consumer groups or members do not stall a node.

Each consumer group keeps its own state for every message. So a command of a few kilobytes that adds 1,000 messages to a
queue with 256 groups makes 256,000 changes. The unit of work is one such change.

Other expensive commands are estimated in the same unit, and share the budget: writes of many members of a collection,
REMOVE_RANGE and transactions (`change_work`, `removal_work` and `dry_run_work` of `gimmal.store.members`), removals
from lists (`gimmal.store.lists.costly_work`), deliveries, and commands that settle many deliveries.

Every replica does this work when the command has committed, and many commands may commit in one turn. So a command
counts from its proposal until the end of the turn in which it commits.
"""

from typing import Final

from gimmal.node.leader.leadership import Leadership
from gimmal.replication.replica import Replica
from gimmal.store.cache import with_variants
from gimmal.store.lists import COSTLY, PUSH, PUT_BACK, costly_work
from gimmal.store.members import PUT_MEMBERS, REMOVE_MEMBERS, change_work, dry_run_work
from gimmal.store.queues.commands import (
    ACK,
    EXTEND,
    NACK,
    PASS_ON,
    PRODUCE,
    RELEASE,
    RELEASE_LATER,
    RELEASE_UNSTARTED,
    REVOKE,
)
from gimmal.store.transactions import bulk
from gimmal.store.transactions.commands import COMMIT, PREPARE
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS, keys_of, steps_of

_NAMING_MEMBERS: Final = with_variants(PUT_MEMBERS, REMOVE_MEMBERS, PUSH, PUT_BACK)
_NAMING_DELIVERIES: Final = frozenset([ACK, NACK, REVOKE, RELEASE, RELEASE_UNSTARTED, RELEASE_LATER, PASS_ON, EXTEND])

WORK_PER_DELIVERY: Final = 2
"""What it takes to deliver a message, or to settle it."""

WORK_PER_GRANT: Final = 64
"""What a GRANT and its reply take besides their messages."""

_DELIVERIES_COUNTED_MIN: Final = 200
"""A command with fewer deliveries counts no work, so the acks of a usual consumer never wait."""

BATCHED: Final = frozenset([PRODUCE, *_NAMING_DELIVERIES, *_NAMING_MEMBERS, *COSTLY, *bulk.REMOVALS, PREPARE, COMMIT])
"""The commands for `GroupWork.batch_of`."""


class GroupWork:
    """The work in progress in the partitions that one incarnation leads."""

    def __init__(self) -> None:
        self._pending: list[tuple[Replica, int, int]] = []  # replica, sequence number, work
        self._total = 0
        # By shard: the sequence number of its last CREATE_GROUP in progress, and the names of the groups.
        self._creating: dict[tuple[Replica, bytes], tuple[int, set[bytes]]] = {}

    def has_room(self) -> bool:
        """Return whether another command may be proposed."""
        return self._total < limits.GROUP_WORK_MAX

    def group_count(self, replica: Replica, key: bytes) -> int:
        """Return how many groups of a shard receive a message that is proposed now, within a factor of two."""
        count = replica.engine.queues.receiver_count(key)
        creating = self._creating.get((replica, key)) if self._creating else None
        return count if creating is None else max(count, len(creating[1]))

    def batch_of(self, replica: Replica, command: Command) -> tuple[Command, int]:
        """Return what is proposed of a `BATCHED` command, and its work; 0 if that is little.

        Of a PRODUCE, that is as many of its first messages as fit into one turn. The client sends the others again.
        """
        if command[0] in _NAMING_MEMBERS:
            return command, change_work(COMMANDS[command[0]].step_count(command))
        if command[0] in _NAMING_DELIVERIES:
            _, _, _, _, deliveries, *_ = command
            return command, WORK_PER_DELIVERY * len(deliveries) if len(deliveries) >= _DELIVERIES_COUNTED_MIN else 0
        if command[0] in COSTLY:
            return command, costly_work(replica.engine.keys, command)
        if command[0] in bulk.REMOVALS:
            return command, change_work(bulk.removal_bytes(replica.engine.keys, command) // limits.MEMBER_BYTES_MIN)
        if command[0] != PRODUCE:
            return command, self._work_of_transaction(replica, command)
        code, key, options, messages = command
        group_count = self.group_count(replica, key)
        if group_count == 1:
            return command, 0
        messages = messages[: limits.GROUP_WORK_MAX // group_count]
        return (code, key, options, messages), len(messages) * group_count

    def _work_of_transaction(self, replica: Replica, command: Command) -> int:
        steps = steps_of(command)
        work = change_work(sum([COMMANDS[step[0]].step_count(step) for step in steps]))
        for step in steps:
            if work >= limits.GROUP_WORK_MAX:
                return work  # it fills a turn anyway, and the estimates take time too
            if step[0] in BATCHED and step[0] not in _NAMING_MEMBERS:
                work += self.batch_of(replica, step)[1]
        return work + (dry_run_work(replica.engine.keys, keys_of(command)) if replica.engine.keys.collections else 0)

    def add_creation(self, replica: Replica, command: Command) -> None:
        """Count the CREATE_GROUP that is proposed to a replica next: its group receives all later messages."""
        _, key, name, *_ = command
        _, names = self._creating.get((replica, key), (0, set[bytes]()))
        if len(names) < limits.GROUPS_MAX:
            names.add(name)
        self._creating[replica, key] = replica.log.last + 1, names

    def add(self, replica: Replica, work: int) -> None:
        """Count the command that is proposed to a replica next."""
        self._pending.append((replica, replica.log.last + 1, work))
        self._total += work

    def admit(self, replica: Replica, work: int) -> bool:
        """Return whether there is room for a command of the leader. If so, count it: it is proposed next."""
        has_room = self.has_room()
        if has_room:
            self.add(replica, work)
        return has_room

    def end_turn(self, leadership: Leadership) -> None:
        """Stop counting committed commands, and those of partitions that are stuck: they must not block the others."""
        if self._pending:
            self._pending = [
                (replica, seq, work) for replica, seq, work in self._pending if _is_pending(leadership, replica, seq)
            ]
            self._total = sum(work for _, _, work in self._pending)
        if self._creating:
            self._creating = {
                (replica, key): (seq, names)
                for (replica, key), (seq, names) in self._creating.items()
                if _is_pending(leadership, replica, seq)
            }


def _is_pending(leadership: Leadership, replica: Replica, seq: int) -> bool:
    """Return whether an entry has not committed yet, and can be expected to."""
    is_served = leadership.served.get(replica.partition) is replica
    return replica.commit < seq and is_served and leadership.may_write(replica)
