"""The result of `db.cluster()`: nodes and partitions."""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from gimmal.client.core.machine import ClientCore
from gimmal.cluster.table import ALIVE, COMPLETE, REBALANCE_ALL, Addresses

VOTER: Final = "voter"


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """One node.

    `state` is that of the cluster table ("alive", "fenced"), or "unreachable" if the node is alive and this client has
    no connection to it. `role` is "voter" if the node votes in the meta group, else empty. A node with `weight` 0 was
    drained, and gets no replicas. `partitions_held` includes replicas that are being added.
    """

    name: str
    addresses: dict[str, Addresses]
    state: str
    incarnation: int
    role: str
    zone: str
    weight: int
    partitions_led: int
    partitions_held: int
    partitions_in_sync: int = 0


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """One partition: its leader (None: there is none), its replicas, and those in sync.

    `is_lost` is true if all nodes with the complete data have restarted without it. During a reassignment, `adding` are
    the nodes that get a replica, and `removing` those of `replicas` that will lose theirs. `eligible` are nodes that
    have the complete data and are not in sync. `returned` has the number of the last entry on each node that has
    restored its replica and waits for others. `intact` are those of them that have restored all their writes.
    `has_lost_writes` is true if a loss of acknowledged writes was accepted.
    """

    leader: str | None
    replicas: tuple[str, ...]
    in_sync: tuple[str, ...]
    is_lost: bool = False
    adding: tuple[str, ...] = ()
    removing: tuple[str, ...] = ()
    eligible: tuple[str, ...] = ()
    returned: tuple[tuple[str, int], ...] = ()
    has_lost_writes: bool = False
    intact: tuple[str, ...] = ()

    @property
    def holders(self) -> tuple[str, ...]:
        """The nodes that have a replica or are getting one."""
        return (*self.replicas, *self.adding)


@dataclass(frozen=True, slots=True)
class Cluster:
    """A cluster at one version of its table.

    `id` has 32 hex digits. `voters` are the names of the nodes that vote in the meta group. `partitions` are in order
    of their numbers. Each should have `replication_factor` replicas, and has fewer if there are fewer nodes.
    `rebalancing` says which replicas the cluster moves: "all", "repairs" (only to replace missing ones) or "none".
    """

    id: str
    table_version: int
    voters: tuple[str, ...]
    nodes: tuple[NodeInfo, ...]
    partitions: tuple[PartitionInfo, ...]
    replication_factor: int = 1
    rebalancing: str = REBALANCE_ALL


def cluster_info(core: ClientCore) -> Cluster:
    """Return the cluster as a connected client sees it."""
    table = core.table
    assert table is not None, "a connected client has a table"
    led = Counter(row.leader for row in table.partitions)
    held = Counter(name for row in table.partitions for name in row.assigned)
    in_sync = Counter(member.name for row in table.partitions for member in row.in_sync)
    return Cluster(
        id=table.cluster.hex(),
        table_version=table.version,
        voters=tuple(voter.rpartition("/")[0] for voter in table.voters),
        nodes=tuple(
            NodeInfo(
                name=row.name,
                addresses=dict(row.networks),
                state="unreachable" if row.status == ALIVE and not core.is_reachable(row) else row.status,
                incarnation=row.incarnation,
                role=VOTER if row.voter in table.voters else "",
                zone=row.zone,
                weight=row.effective_weight,
                partitions_led=led[row.name],
                partitions_held=held[row.name],
                partitions_in_sync=in_sync[row.name],
            )
            for row in table.nodes
        ),
        partitions=tuple(
            PartitionInfo(
                leader=row.leader,
                replicas=row.replicas,
                in_sync=tuple(member.name for member in row.in_sync),
                is_lost=row.is_lost,
                adding=row.adding,
                removing=row.removing,
                eligible=tuple(member.name for member in row.eligible),
                returned=tuple((replica.name, replica.last) for replica in row.returned),
                has_lost_writes=row.reset_epoch > 0,
                intact=tuple(replica.name for replica in row.returned if replica.state == COMPLETE),
            )
            for row in table.partitions
        ),
        replication_factor=table.replication_factor,
        rebalancing=table.rebalancing,
    )
