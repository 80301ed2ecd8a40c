"""Logs failovers and other changes of the cluster, so that an application's log explains why some calls were slow."""

import logging
from collections import Counter

from gimmal.cluster.table import ALIVE, NodeRow, Table
from gimmal.security.escaping import escaped

logger = logging.getLogger("gimmal.client")


def log_changes(before: Table | None, table: Table) -> None:
    """Log one line if nodes or leaders differ between two tables of a cluster."""
    if before is None or before.cluster != table.cluster or not logger.isEnabledFor(logging.INFO):
        return
    changes = [
        f"node {node.name} {event}"
        for node in table.nodes
        if (event := _describe_node_change(before.node(node.name), node))
    ]
    rows = zip(before.partitions, table.partitions, strict=True)
    counts = Counter(new.leader or "" for old, new in rows if old.leader != new.leader)
    for leader, count in sorted(counts.items()):
        partitions = "1 partition" if count == 1 else f"{count} partitions"
        changes.append(f"{leader} takes over {partitions}" if leader else f"no node leads {partitions}")
    if changes:
        logger.info("cluster changed: %s", escaped("; ".join(changes)))


def _describe_node_change(before: NodeRow | None, node: NodeRow) -> str:
    if node.status != ALIVE:
        return "is down" if before is not None and before.status == ALIVE else ""
    if before is None:
        return "has joined"
    if before.incarnation != node.incarnation:
        return "has restarted"
    return "" if before.status == ALIVE else "is back"
