"""The state machine of the meta group: applies committed commands to the cluster table.

`apply` is deterministic, so all voters have the same table. The table's version is the index of the last entry that
changed it. A node's incarnation is the index of the entry that registered it. So both increase and are unique.

A command that does not fit the state changes nothing, and its result gives the reason. All commands are idempotent:
a repeated REGISTER returns the same incarnation, and a repeated request of a leader returns its first result.

`docs/consensus.md` has the rules for each command, and `rows` those for ISR, ELR and leaders.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from gimmal.cluster.meta import commands, rows
from gimmal.cluster.meta.commands import (
    Outcome,
    Registration,
    Restored,
    Result,
    addresses_of,
    read_registration,
    read_restored,
)
from gimmal.cluster.table import ALIVE, FENCED, REBALANCE_ALL, NodeRow, PartitionRow, ReturnedReplica, Table
from gimmal.types import Incarnation
from gimmal.wire import checks, limits
from gimmal.wire.schema import NAME, NATURAL

# Finds out whether a node conflicts with the registered ones: each live node has its own name and addresses.


def registration_conflict(nodes: Mapping[str, NodeRow], member: Registration, restored: Restored) -> str:
    """Return why a process cannot be registered now, as a text for operators; empty if it can."""
    known = nodes.get(member.name)
    if known is None and len(nodes) >= limits.NODES_MAX:
        return f"the cluster has reached its limit of {limits.NODES_MAX} node names; use the name of a stopped node"
    if known is None or known.status == FENCED:
        return address_conflict(nodes, member)
    if known.uuid in dict(restored.starts):
        return (
            f"the earlier process of {member.name!r} at {known.peer} is not fenced yet, which takes some seconds. If "
            "it is still running, one of both uses a copy of the data directory of the other: stop it"
        )
    return (
        f"a live node at {known.peer} is registered as {member.name!r}; "
        "use another name, or stop the other node and retry"
    )


def address_conflict(nodes: Mapping[str, NodeRow], member: Registration | NodeRow) -> str:
    """Return why a node cannot be alive now if a live node already has one of its addresses; else an empty text."""
    addresses = addresses_of(member)
    for row in nodes.values():
        if row.name != member.name and row.status != FENCED:
            shared = sorted(addresses & addresses_of(row))
            if shared:
                kind, address = shared[0]
                return f"node {row.name!r} already has the {kind} address {address}; use another address"
    return ""


_DONE: Final = Result(Outcome.DONE)

_Change: TypeAlias = Callable[[int, int, Incarnation, Any], bool]
"""Applies a leader's change of a partition at a log index; returns whether it was accepted."""

_DEPARTED_MAX: Final = 8
"""With more departed nodes, a partition begins a new epoch."""


class MetaState:
    """The nodes, partitions and voters of the cluster after the last applied entry."""

    def __init__(self) -> None:
        self._table: Table | None = None
        self._version = 0
        self._cluster = b""
        self._replication_factor = 1
        self._rebalancing = REBALANCE_ALL
        self._removed_at = 0
        self._on_total_loss = commands.REFUSE
        self._voters: tuple[str, ...] = ()
        self._nodes: dict[str, NodeRow] = {}
        self._partitions: list[PartitionRow] = []
        self._departed: dict[int, frozenset[str]] = {}  # partition -> nodes that have left it in its present epoch
        self._last_request_by_leader: dict[str, tuple[int, int, int]] = {}  # name -> (incarnation, number, result)
        self._led: Counter[str] = Counter()
        self._handlers: dict[int, Callable[[int, tuple[Any, ...]], Result]] = {
            commands.BOOTSTRAP: self._found,
            commands.REGISTER: self._register,
            commands.FENCE: self._fence,
            commands.UNFENCE: self._unfence,
            commands.ALTER_ISR: self._alter_isr,
            commands.TRANSFER_LEADERSHIP: self._transfer_leadership,
            commands.RECOVER: self._recover,
            commands.UNSAFE_ELECT: self._unsafe_elect,
            commands.REASSIGN: self._reassign,
            commands.SET_WEIGHT: self._set_weight,
            commands.SET_REPLICATION_FACTOR: self._set_replication_factor,
            commands.SET_REBALANCING: self._set_rebalancing,
            commands.REMOVE_NODE: self._remove_node,
            commands.ELECT_UNSYNCED: self._elect_unsynced,
        }

    @property
    def version(self) -> int:
        """The version of the table: the index of the last entry that changed it; 0 before BOOTSTRAP."""
        return self._version

    @property
    def table(self) -> Table | None:
        """The table, or None before BOOTSTRAP."""
        if self._table is None and self._version:
            nodes = tuple(self._nodes[name] for name in sorted(self._nodes))
            settings = (self._replication_factor, self._rebalancing, self._removed_at)
            self._table = Table(self._cluster, self._version, self._voters, nodes, tuple(self._partitions), *settings)
        return self._table

    def apply(self, index: int, command: tuple[Any, ...]) -> Result:
        """Apply the committed command of entry `index`, and return its result."""
        if not (commands.is_well_formed(command) if self._version else commands.is_founding(command)):
            return Result(Outcome.MALFORMED, 0, "malformed command, or BOOTSTRAP in an existing cluster")
        return self._handlers[command[0]](index, command)

    def answer_without_entry(self, command: tuple[Any, ...]) -> Result | None:
        """Return the result of a REGISTER that would change nothing, so that it needs no log entry; else None."""
        if command[0] != commands.REGISTER:
            return None
        member = read_registration(command[1])
        known = self._nodes.get(member.name)
        if known is not None and known.uuid == member.uuid:
            return Result(Outcome.DONE, known.incarnation)
        refusal = registration_conflict(self._nodes, member, read_restored(command))
        return Result(Outcome.REFUSED, 0, refusal) if refusal else None

    def on_configuration(self, index: int, voters: tuple[str, ...]) -> None:
        """Record the voters of a configuration that was committed at `index`."""
        if voters != self._voters:
            self._voters = voters
            if self._version:
                self._changed(index)

    # -- snapshots ------------------------------------------------------------------------------------------------

    def to_wire(self) -> tuple[Any, ...]:
        """Return the whole state as a tree of tuples for a snapshot."""
        table = self.table
        numbers = tuple((name, *numbers) for name, numbers in self._last_request_by_leader.items())
        departed = tuple((partition, tuple(sorted(names))) for partition, names in self._departed.items())
        settings = (self._replication_factor, self._on_total_loss)
        return (table.to_wire() if table else None, *settings, self._voters, numbers, departed)

    @classmethod
    def from_wire(cls, tree: tuple[Any, ...]) -> "MetaState":
        """Return the state from the result of `to_wire`.

        Raises:
            RemoteProtocolError: the table is malformed.
            ValueError, TypeError: another part of the state is malformed.
        """
        state = cls()
        table_tree, factor, state._on_total_loss, state._voters, numbers, *rest = tree
        is_loss_known = state._on_total_loss in (commands.REFUSE, commands.START_EMPTY, commands.START_SINGLE_EMPTY)
        if not (is_loss_known and type(factor) is int and 1 <= factor <= limits.COPIES_MAX):
            raise ValueError("cluster settings are out of range")
        state._replication_factor = factor
        if not (type(state._voters) is tuple and len(state._voters) <= limits.VOTERS_MAX):
            raise ValueError(f"the number of voters exceeds {limits.VOTERS_MAX}")
        if not all(map(NAME.accepts, state._voters)):
            raise ValueError("voter ids must be names")
        if not (type(numbers) is tuple and len(numbers) <= limits.NODES_MAX):
            raise ValueError(f"the number of nodes with requests exceeds {limits.NODES_MAX}")
        for name, *request in numbers:
            incarnation, number, result = request
            if not (NAME.accepts(name) and checks.are_numbers((incarnation, number, result))):
                raise ValueError("a node's last request must be a name and three numbers")
            state._last_request_by_leader[name] = (incarnation, number, result)
        for partition, names in rest[0] if rest else ():  # journals of version 0.1 have none
            if not (NATURAL.accepts(partition) and all(map(NAME.accepts, names)) and len(names) <= _DEPARTED_MAX):
                raise ValueError("the departed nodes of a partition must be names")
            state._departed[partition] = frozenset(names)
        if table_tree is not None:
            table = Table.from_wire(table_tree)
            state._rebalancing, state._removed_at = table.rebalancing, table.removed_at
            state._version, state._cluster = table.version, table.cluster
            state._nodes = {row.name: row for row in table.nodes}
            state._partitions = list(table.partitions)
            state._led = Counter(row.leader for row in table.partitions if row.leader is not None)
        return state

    # -- commands -------------------------------------------------------------------------------------------------

    def _found(self, index: int, command: tuple[Any, ...]) -> Result:
        _, cluster, copies, on_total_loss, registrations, holders = command
        members = [read_registration(tree) for tree in registrations]
        self._cluster, self._replication_factor, self._on_total_loss = cluster, copies, on_total_loss
        for member in members:
            self._nodes[member.name] = _node_row(member, index)
        for indexes in holders:
            names = tuple(members[number].name for number in indexes)
            in_sync = tuple(Incarnation(name, index) for name in names)
            self._partitions.append(PartitionRow(names[0], 1, 1, names, in_sync, changed_at=index))
            self._led[names[0]] += 1
        self._changed(index)
        return _DONE

    def _register(self, index: int, command: tuple[Any, ...]) -> Result:
        answer = self.answer_without_entry(command)
        if answer is not None:
            return answer
        member = read_registration(command[1])
        known = self._nodes.get(member.name)
        self._nodes[member.name] = _node_row(member, index)
        if known is not None:
            self._nodes[member.name] = self._nodes[member.name]._replace(assigned_weight=known.assigned_weight)
            self._replace_replicas(index, known, read_restored(command))
        self._fill_vacancies(index, member.name)
        self._changed(index)
        return Result(Outcome.DONE, self._nodes[member.name].incarnation)

    def _replace_replicas(self, index: int, known: NodeRow, restored: Restored) -> None:
        """Replace the replicas of an earlier incarnation by those that the node has restored, if they continue them."""
        older = Incarnation(known.name, known.incarnation)
        state = dict(restored.starts).get(known.uuid)
        end_by_partition = {partition: (epoch, last) for partition, epoch, last in restored.ends}
        for partition, row in enumerate(self._partitions):
            replica = None
            if state is not None:
                replica = ReturnedReplica(known.name, index, state, *end_by_partition.get(partition, (0, 0)))
            self._write(index, partition, rows.with_restarted(row, older, replica))

    def _fence(self, index: int, command: tuple[Any, ...]) -> Result:
        members = [Incarnation(*member) for member in zip(command[1::2], command[2::2], strict=True)]
        failed = frozenset(member for member in members if self._is_alive(member))
        if not failed:
            names = ", ".join(f"{name} (incarnation {number})" for name, number in members)
            return Result(Outcome.REFUSED, 0, f"cannot fence {names}: not alive")
        for name, _ in sorted(failed):
            self._nodes[name] = self._nodes[name]._replace(status=FENCED, changed_at=index)
        self._leave(index, failed)
        self._changed(index)
        return _DONE

    def _unfence(self, index: int, command: tuple[Any, ...]) -> Result:
        _, name, incarnation = command
        row = self._nodes.get(name)
        if row is None or row.incarnation != incarnation or row.status != FENCED:
            return Result(Outcome.REFUSED, 0, f"cannot unfence {name}: incarnation {incarnation} is not fenced")
        conflict = address_conflict(self._nodes, row)
        if conflict:
            return Result(Outcome.REFUSED, 0, conflict)
        self._nodes[name] = row._replace(status=ALIVE, changed_at=index)
        self._fill_vacancies(index, name)
        self._changed(index)
        return _DONE

    def _alter_isr(self, index: int, command: tuple[Any, ...]) -> Result:
        return self._known_result(command) or self._change_rows(index, command, self._with_in_sync)

    def _transfer_leadership(self, index: int, command: tuple[Any, ...]) -> Result:
        return self._known_result(command) or self._change_rows(index, command, self._with_next_leader)

    def _known_result(self, command: tuple[Any, ...]) -> Result | None:
        """Return the result of a repeated or outdated request, or of one of a fenced node; None for a new request."""
        _, name, incarnation, number, _ = command
        if not self._is_alive(Incarnation(name, incarnation)):
            return Result(Outcome.REFUSED, 0, f"request {number} refused: {name}, incarnation {incarnation}, is fenced")
        *last, result = self._last_request_by_leader.get(name, (0, 0, 0))
        if [incarnation, number] == last:
            return Result(Outcome.DONE, result)
        if [incarnation, number] < last:
            return Result(Outcome.REFUSED, 0, f"request {number} refused: {name} has sent a later one")
        return None

    def _change_rows(self, index: int, command: tuple[Any, ...], changed: _Change) -> Result:
        """Apply a leader's changes whose epoch and version are current; the result counts the accepted ones."""
        _, name, incarnation, number, changes = command
        leader = Incarnation(name, incarnation)
        version_before, accepted = self._version, 0
        for partition, epoch, version, requested in changes:
            row = self._partitions[partition] if partition < len(self._partitions) else None
            if row is not None and (row.leader, row.epoch, row.version) == (name, epoch, version):
                accepted += changed(index, partition, leader, requested)
        self._last_request_by_leader[name] = (incarnation, number, accepted)
        assert self._version in (version_before, index)
        return Result(Outcome.DONE, accepted)

    def _with_in_sync(self, index: int, partition: int, leader: Incarnation, members: tuple[Any, ...]) -> bool:
        row, in_sync = self._partitions[partition], tuple(Incarnation(*member) for member in members)
        if not self._may_be_in_sync(row, in_sync, leader):
            return False
        self._write(index, partition, rows.with_in_sync(row, in_sync))
        self._changed(index)
        return True

    def _with_next_leader(self, index: int, partition: int, leader: Incarnation, target: str) -> bool:
        row = self._partitions[partition]
        may_lead = [member.name for member in row.in_sync if member != leader and self._is_alive(member)]
        is_accepted = target in may_lead
        # A refused transfer also raises the version: the leader has stopped, and continues only under a newer row.
        self._write(index, partition, rows.handed_over(row, target) if is_accepted else row, is_touched=True)
        self._changed(index)
        return is_accepted

    def _recover(self, index: int, command: tuple[Any, ...]) -> Result:
        _, version = command
        may_lead = self._may_lead()
        continued = restarted = waiting = 0
        for partition, row in enumerate(self._partitions):
            if row.leader is not None or row.changed_at > version:
                continue
            names = [name for name in row.assigned if name in may_lead]
            if self._elect_incomplete(index, partition, may_lead):
                continued += 1
            elif row.is_lost and names:
                self._start_empty(index, partition, self._least_busy(names))
                restarted += 1
            else:
                waiting += not row.eligible
        if continued or restarted:
            self._changed(index)
        text = f"{restarted} lost partitions restarted empty"
        text += f"; {continued} continue with an incomplete replica" if continued else ""
        text += f"; {waiting} still lost: none of their nodes is alive" if waiting else ""
        return Result(Outcome.DONE, continued + restarted, text)

    def _elect_unsynced(self, index: int, command: tuple[Any, ...]) -> Result:
        _, version = command
        may_lead = self._may_lead()
        waiting = [
            partition
            for partition, row in enumerate(self._partitions)
            if row.changed_at <= version and rows.may_continue_unsynced(row, may_lead)
        ]
        for partition in waiting:
            self._elect_incomplete(index, partition, may_lead)
        if waiting:
            self._changed(index)
        return Result(Outcome.DONE, len(waiting))

    def _elect_incomplete(self, index: int, partition: int, may_lead: frozenset[str]) -> bool:
        """Elect the returned replica with the greatest end, which may lack writes. Return whether there is one."""
        row = self._partitions[partition]
        best = rows.most_complete(row, may_lead, self._least_busy)
        if best is not None:
            self._write(index, partition, rows.with_unclean_leader(row, best.incarnation))
        return best is not None

    def _unsafe_elect(self, index: int, command: tuple[Any, ...]) -> Result:
        _, partition, name = command
        row = self._partitions[partition] if partition < len(self._partitions) else None
        if row is None:
            return Result(Outcome.REFUSED, 0, f"partition {partition} does not exist")
        if row.leader is not None:
            outcome = Outcome.DONE if row.leader == name else Outcome.REFUSED
            return Result(outcome, row.epoch, f"partition {partition} is led by {row.leader}")
        if name not in self._may_lead() or name not in row.assigned:
            replicas = ", ".join(row.assigned)
            reason = f"{name} is not alive or has no replica; replicas: {replicas}"
            return Result(Outcome.REFUSED, 0, f"cannot elect a leader of partition {partition}: {reason}")
        leader = Incarnation(name, self._nodes[name].incarnation)
        self._write(index, partition, rows.with_unclean_leader(row, leader))
        self._changed(index)
        return Result(Outcome.DONE, row.epoch + 1, f"{name} leads partition {partition}; writes may have been lost")

    def _reassign(self, index: int, command: tuple[Any, ...]) -> Result:
        """Begin to move replicas. Partitions that have changed meanwhile, or need a replica that would go, stay."""
        changed = 0
        for partition, version, names in command[1]:
            row = self._partitions[partition] if partition < len(self._partitions) else None
            if row is None or row.version != version:
                continue
            if not all(name in row.assigned or self._may_get_replicas(name) for name in names):
                continue
            moved = rows.reassigned(row, names, self._departed.get(partition, frozenset()))
            if moved != row:
                self._write(index, partition, moved)
                changed += 1
                live = [name for name in names if name in self._may_lead()]
                if moved.is_lost and live and self._may_start_empty(moved):
                    self._start_empty(index, partition, self._least_busy(live))
        if changed:
            self._changed(index)
        return Result(Outcome.DONE, changed)

    def _may_get_replicas(self, name: str) -> bool:
        row = self._nodes.get(name)
        return row is not None and row.status == ALIVE and row.effective_weight > 0

    def _set_weight(self, index: int, command: tuple[Any, ...]) -> Result:
        _, name, weight, accepts_fewer = command
        row = self._nodes.get(name)
        if row is None:
            return Result(Outcome.REFUSED, 0, f"there is no node {name!r}; nodes: {', '.join(sorted(self._nodes))}")
        if weight == 0 and row.status == ALIVE:
            left = sum(self._may_get_replicas(other) for other in self._nodes if other != name)
            if not left:
                return Result(Outcome.REFUSED, 0, f"{name} is the only node that can hold replicas: add a node first")
            if left < self._replication_factor and not accepts_fewer:
                text = f"{self._replication_factor} replicas need as many nodes, and {left} would be left"
                return Result(Outcome.REFUSED, 0, f"{text}: add a node, or drain it with --fewer-replicas")
        if row.assigned_weight != weight:
            self._nodes[name] = row._replace(assigned_weight=weight, changed_at=index)
            self._changed(index)
        return _DONE

    def _set_replication_factor(self, index: int, command: tuple[Any, ...]) -> Result:
        if self._replication_factor != command[1]:
            self._replication_factor = command[1]
            self._changed(index)
        return _DONE

    def _set_rebalancing(self, index: int, command: tuple[Any, ...]) -> Result:
        if self._rebalancing != command[1]:
            self._rebalancing = command[1]
            self._changed(index)
        return _DONE

    def _remove_node(self, index: int, command: tuple[Any, ...]) -> Result:
        _, name, incarnation = command
        row = self._nodes.get(name)
        if row is None or row.incarnation != incarnation or row.status != FENCED:
            return Result(Outcome.REFUSED, 0, f"cannot remove {name}: incarnation {incarnation} is not fenced")
        if row.voter in self._voters or any(name in partition.assigned for partition in self._partitions):
            return Result(Outcome.REFUSED, 0, f"cannot remove {name}: it has a vote or replicas")
        del self._nodes[name]
        self._last_request_by_leader.pop(name, None)
        self._removed_at = index
        self._changed(index)
        return _DONE

    def _may_be_in_sync(self, row: PartitionRow, in_sync: tuple[Incarnation, ...], leader: Incarnation) -> bool:
        """Return whether an ISR is valid: it has the leader, no duplicates, and only live replicas as new members."""
        if leader not in in_sync or len(dict.fromkeys(in_sync)) != len(in_sync):
            return False
        return all(
            member in row.in_sync or (self._is_alive(member) and member.name in row.assigned) for member in in_sync
        )

    # -- changes of rows ------------------------------------------------------------------------------------------

    def _is_alive(self, member: Incarnation) -> bool:
        row = self._nodes.get(member.name)
        return row is not None and row.incarnation == member.number and row.status == ALIVE

    def _leave(self, index: int, failed: frozenset[Incarnation]) -> None:
        """Remove failed nodes from all ISRs and leaderships."""
        may_lead = self._may_lead()
        for partition, row in enumerate(self._partitions):
            if failed.isdisjoint(row.in_sync):
                continue
            changed = rows.without_failed(row, failed)
            if changed.leader not in may_lead:
                changed = rows.with_leader(changed, may_lead, self._least_busy)
            self._write(index, partition, changed)

    def _fill_vacancies(self, index: int, name: str) -> None:
        """Elect leaders for partitions without one that have a replica on node `name`, which has just returned."""
        may_lead = self._may_lead()
        for partition, row in enumerate(self._partitions):
            if row.leader is None and name in row.assigned:
                if row.is_lost and self._may_start_empty(row):
                    self._start_empty(index, partition, name)
                else:
                    self._write(index, partition, rows.with_leader(row, may_lead, self._least_busy))

    def _may_start_empty(self, row: PartitionRow) -> bool:
        is_single = self._on_total_loss == commands.START_SINGLE_EMPTY and len(row.replicas) == 1
        return is_single or self._on_total_loss == commands.START_EMPTY

    def _start_empty(self, index: int, partition: int, name: str) -> None:
        leader = Incarnation(name, self._nodes[name].incarnation)
        self._write(index, partition, rows.started_empty(self._partitions[partition], leader))

    def _may_lead(self) -> frozenset[str]:
        return frozenset(name for name, row in self._nodes.items() if row.status == ALIVE)

    def _least_busy(self, names: Sequence[str]) -> str:
        return min(names, key=lambda name: (self._led[name], name))

    def _write(self, index: int, partition: int, row: PartitionRow, *, is_touched: bool = False) -> None:
        before = self._partitions[partition]
        row = rows.completed(row)
        if row == before and not is_touched:
            return
        departed = self._departed.get(partition, frozenset()).union(before.assigned).difference(row.assigned)
        if row.epoch == before.epoch and len(departed) > _DEPARTED_MAX:
            row = row._replace(epoch=row.epoch + 1)
        self._departed.pop(partition, None)
        if departed and row.epoch == before.epoch:
            self._departed[partition] = departed
        if before.leader is not None:
            self._led[before.leader] -= 1
        if row.leader is not None:
            self._led[row.leader] += 1
        version = before.version + (before.changed_at != index)  # one entry, one version
        self._partitions[partition] = row._replace(version=version, changed_at=index)

    def _changed(self, index: int) -> None:
        self._version = index
        self._table = None


def _node_row(member: Registration, index: int) -> NodeRow:
    name, uuid, voter, zone, weight, peer, networks = member
    return NodeRow(name, index, uuid, voter, zone, weight, ALIVE, peer, networks, index)
