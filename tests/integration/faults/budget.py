"""Crash budget: decides whether a node may crash now without the loss of an acknowledged write.

Each partition must keep an in-sync replica that was not restarted. The meta group must keep a majority of its voters; a
voter without a data directory loses its vote when it restarts.
"""

from collections.abc import Mapping

from gimmal.client.cluster_info import VOTER, Cluster
from gimmal.cluster.meta.voters import voters_wanted
from gimmal.testing.node_checks import why_unconfirmed
from gimmal.types import NodeStatus

COPIES = 3


def unhealthy_reason(seen: Cluster, statuses: Mapping[str, NodeStatus]) -> str:
    """Return why the cluster is not healthy yet, or "" if all replicas are in sync.

    `statuses` are those of the running nodes, by name. They show whether the table is older than the last fault.
    """
    for node in seen.nodes:
        if node.state != "alive":
            return f"{node.name} is {node.state}"
        status = statuses.get(node.name, {})
        if status.get("incarnation") != node.incarnation:
            return f"{node.name} runs as incarnation {status.get('incarnation')}, the table has {node.incarnation}"
        if reason := why_unconfirmed(seen, status):
            return f"{node.name}: {reason}"
    short = [number for number, row in enumerate(seen.partitions) if len(row.in_sync) < COPIES or row.leader is None]
    if short:
        row = seen.partitions[short[0]]
        return (
            f"{len(short)} partitions have too few in-sync replicas, such as {short[0]}: leader {row.leader}, in sync "
            f"{', '.join(row.in_sync)} of {', '.join(row.replicas)}"
        )
    voters = [node.name for node in seen.nodes if node.role == VOTER]
    if len(voters) < voters_wanted(len(seen.nodes)):
        return f"the meta group has {len(voters)} voters"
    return ""


def pair_to_kill(seen: Cluster, preferred: tuple[str, ...], spared: str) -> tuple[str, str] | None:
    """Return two nodes that may be killed at once in a healthy cluster, neither of them `spared`, the meta leader."""
    voters = {node.name for node in seen.nodes if node.role == VOTER}
    candidates = [name for name in preferred if name != spared]
    for position, first in enumerate(candidates):
        for second in candidates[position + 1 :]:
            if len(voters - {first, second}) > len(voters) // 2:
                return first, second
    return None


def survives(seen: Cluster, victims: tuple[str, ...]) -> bool:
    """Return whether each partition has an in-sync replica outside the victims."""
    return all(set(row.in_sync) - set(victims) for row in seen.partitions)


def leader_imbalance(seen: Cluster) -> int:
    """Return the difference between the most and the fewest partitions that a node leads."""
    led = [node.partitions_led for node in seen.nodes]
    return max(led) - min(led)
