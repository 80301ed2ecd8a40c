"""Predicts rebalancing for operators: which replicas and leaderships will still move.

It applies the placement rules of the meta group to the cluster table.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from gimmal.cluster.meta.voters import lacks_votes
from gimmal.cluster.table import FENCED
from gimmal.hashing import Assignment, Member, plan
from gimmal.hashing.leaders import balance_leaders
from gimmal.hashing.steps import run

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The replicas and leaderships of a node now, and when the cluster is balanced.

    `copied` replicas and `transferred` leaderships are new there.
    """

    name: str
    replicas: int
    replicas_after: int
    copied: int
    leaderships: int
    leaderships_after: int
    transferred: int


def planned(cluster: "Cluster", replicas_max: Mapping[str, int] | None = None) -> list[NodePlan]:
    """Return what each node has now and will have when the cluster is balanced. Moves in progress count as not made.

    Failed nodes count as if they did not return. Without a node that can hold replicas, nothing moves.
    `replicas_max` has the value of this name in the status of each node. Other nodes count as having room.
    """
    members = [
        Member(node.name, node.weight, node.zone) for node in cluster.nodes if node.weight and node.state != FENCED
    ]
    now = Assignment(tuple(_leader_first(partition.leader, partition.replicas) for partition in cluster.partitions))
    after = now
    if members:
        target = tuple(
            _leader_first(partition.leader, tuple(name for name in partition.holders if name not in partition.removing))
            for partition in cluster.partitions
        )
        after = _balanced(members, cluster.replication_factor, Assignment(target), replicas_max or {})
    copied = Counter(after.replicas_added_since(now))
    transferred = Counter(
        after.leader(number) for number, row in enumerate(cluster.partitions) if after.leader(number) != row.leader
    )
    led = Counter(partition.leader for partition in cluster.partitions)
    held, held_after, led_after = now.replicas_held(), after.replicas_held(), after.partitions_led()
    return [
        NodePlan(
            name=node.name,
            replicas=held.get(node.name, 0),
            replicas_after=held_after.get(node.name, 0),
            copied=copied[node.name],
            leaderships=led[node.name],
            leaderships_after=led_after.get(node.name, 0),
            transferred=transferred[node.name],
        )
        for node in cluster.nodes
    ]


def _balanced(
    members: list[Member], replication_factor: int, previous: Assignment, replicas_max: Mapping[str, int]
) -> Assignment:
    """Return the plan, with the leaders that the meta group chooses in it: a full node leads as little as possible."""
    after = plan(members, previous.partitions, replication_factor, previous, replicas_max)
    full = [member.name for member in members if replicas_max.get(member.name) == 0]
    if not full:
        return after
    leaders = run(balance_leaders({one.name: one.weight for one in members}, full, after.replicas, previous.replicas))
    return Assignment(tuple(map(_leader_first, leaders, after.replicas)))


def imbalance(cluster: "Cluster", replicas_max: Mapping[str, int] | None = None) -> str:
    """Return what will still change in a cluster: replicas, leaderships or votes. The text is empty if nothing will.

    `replicas_max` is that of `planned`.
    """
    behind = sum(set(partition.in_sync) != set(partition.holders) for partition in cluster.partitions)
    if behind:
        return f"{behind} partitions have replicas that are not in sync"
    voting = [node.name for node in cluster.nodes if node.role and not node.weight]
    if voting:
        return f"drained nodes have a vote: {', '.join(voting)}"
    votes = Counter(node.zone for node in cluster.nodes if node.role)
    for node in cluster.nodes:
        if node.weight and node.state != FENCED and not node.role and lacks_votes(node.zone, votes):
            return f"the zone of {node.name} will get another vote"
    nodes = planned(cluster, replicas_max)
    moving = sum(node.copied for node in nodes)
    if moving:
        return f"{moving} replicas will move"
    led = sum(node.transferred for node in nodes)
    return f"{led} leaderships will move" if led else ""


def _leader_first(leader: str | None, names: tuple[str, ...]) -> tuple[str, ...]:
    return (leader, *(name for name in names if name != leader)) if leader in names else names
