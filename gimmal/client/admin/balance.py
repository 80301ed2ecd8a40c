"""Computes from a cluster's table which replicas and leaderships will still move."""

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from gimmal.cluster.table import FENCED
from gimmal.hashing import Assignment, Member, plan

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The replicas and leaderships of a node now, and when the cluster is balanced. `copied` replicas are new there."""

    name: str
    replicas: int
    replicas_after: int
    copied: int
    leaderships: int
    leaderships_after: int


def planned(cluster: "Cluster") -> list[NodePlan]:
    """Return what each node has now and will have when the cluster is balanced. Moves in progress count as not made.

    Failed nodes count as if they did not return. Without a node that can hold replicas, nothing moves.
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
        after = plan(members, len(target), cluster.replication_factor, previous=Assignment(target))
    copied = Counter(name for change in after.changes_from(now) for name in change.added)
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
        )
        for node in cluster.nodes
    ]


def imbalance(cluster: "Cluster") -> str:
    """Return what will still change in a cluster: replicas, leaderships or votes. The text is empty if nothing will."""
    behind = sum(set(partition.in_sync) != set(partition.holders) for partition in cluster.partitions)
    if behind:
        return f"{behind} partitions have replicas that are not in sync"
    voting = [node.name for node in cluster.nodes if node.role and not node.weight]
    if voting:
        return f"drained nodes have a vote: {', '.join(voting)}"
    nodes = planned(cluster)
    moving = sum(node.copied for node in nodes)
    if moving:
        return f"{moving} replicas will move"
    led = sum(max(0, node.leaderships_after - node.leaderships) for node in nodes)
    return f"{led} leaderships will move" if led else ""


def _leader_first(leader: str | None, names: tuple[str, ...]) -> tuple[str, ...]:
    return (leader, *(name for name in names if name != leader)) if leader in names else names
