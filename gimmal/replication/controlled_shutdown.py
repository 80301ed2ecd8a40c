"""Chooses the nodes that take over the leaderships of a node that is about to stop."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeAlias

from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.types import Incarnation

MayLead: TypeAlias = Callable[[int, Incarnation], bool]
"""A function of (partition, in-sync replica) that returns whether the replica may become the leader now."""


class LeadershipTransfer(NamedTuple):
    """A planned transfer of a partition's leadership to the node `target`.

    The plan is valid only while the partition's row in the cluster table has this epoch and version.
    """

    partition: int
    epoch: int
    version: int
    target: str


def successors(replica_manager: ReplicaManager, may_lead: MayLead) -> Iterator[tuple[Replica, list[str]]]:
    """Yield (replica, names of the nodes that can take over) for each partition that this node leads.

    Partitions that no other node can take over are left out.
    """
    for replica in replica_manager.replicas.values():
        state = replica.view
        if replica.leader_state is not None and state is not None:
            others = _others_in_sync(state, replica_manager.me)
            names = [member.name for member in others if may_lead(replica.partition, member)]
            if names:
                yield replica, names


def successor(replica: Replica, row: tuple[int, int], name: str) -> Incarnation | None:
    """Return the incarnation of node `name` if that node can still take over the leadership, and otherwise None.

    `row` is the (epoch, version) of the partition at the time when the node was chosen. If the partition has changed
    since then, the result is None.
    """
    state = replica.view
    if state is None or (state.epoch, state.version) != row:
        return None
    return next((member for member in _others_in_sync(state, replica.me) if member.name == name), None)


def _others_in_sync(state: PartitionState, me: Incarnation) -> list[Incarnation]:
    return [member for member in state.in_sync if member in state.assigned and member != me]


def has_left(replica_manager: ReplicaManager) -> bool:
    """Return whether the shutdown has no leadership left to transfer.

    A leadership is left to transfer if this node leads a partition that also has a replica on another node that is not
    fenced. A replica outside the ISR counts too, because it may catch up and then take over.
    """
    for replica in replica_manager.replicas.values():
        state = replica.view
        if (
            replica.leader_state is not None
            and state is not None
            and any(member != replica_manager.me for member in state.assigned)
        ):
            return False
    return True


def leadership_transfers(replica_manager: ReplicaManager, may_lead: MayLead) -> list[LeadershipTransfer]:
    """Return a transfer for each leadership that another node can take, spread evenly over the targets."""
    count_by_target: Counter[str] = Counter()
    found: list[LeadershipTransfer] = []
    for replica, names in successors(replica_manager, may_lead):
        state = replica.view
        if state is not None:
            target = min(names, key=lambda name: (count_by_target[name], name))
            count_by_target[target] += 1
            found.append(LeadershipTransfer(replica.partition, state.epoch, state.version, target))
    return found
