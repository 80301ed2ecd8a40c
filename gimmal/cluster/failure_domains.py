"""Finds the nodes that fail together, and decides whether a cluster could survive that, for `doctor` and the metrics.

A *failure domain* is a zone. Nodes without a zone are in one domain if they have the same addresses but for the ports,
because they then run on one host. Any other node is a domain by itself. The cluster spreads replicas and voters only
over zones, so a host with several nodes and no zone is usually a risk.
"""

from collections.abc import Collection, Iterable, Set
from typing import Literal, NamedTuple

from gimmal.cluster.table import Addresses, Table


class Location(NamedTuple):
    """Where a node runs. `addresses` has one entry for each of its networks."""

    node: str
    zone: str
    addresses: Iterable[Addresses]


class FailureDomain(NamedTuple):
    """Nodes that may fail at the same time. `name` is that of their zone, or else of their host."""

    kind: Literal["zone", "host", "node"]
    name: str
    nodes: frozenset[str]


def failure_domains(locations: Iterable[Location]) -> list[FailureDomain]:
    """Return the failure domains of these nodes, sorted by kind and name. Each node is in exactly one."""
    nodes_by_zone: dict[str, set[str]] = {}
    nodes_by_host: dict[str, set[str]] = {}
    for node, zone, addresses in locations:
        if zone:
            nodes_by_zone.setdefault(zone, set()).add(node)
        else:
            hosts = sorted({address.client.rpartition(":")[0] for address in addresses})
            nodes_by_host.setdefault(", ".join(hosts) or node, set()).add(node)
    found = [FailureDomain("zone", zone, frozenset(nodes)) for zone, nodes in nodes_by_zone.items()]
    for host, nodes in nodes_by_host.items():
        found.append(FailureDomain("host" if len(nodes) > 1 else "node", host, frozenset(nodes)))
    return sorted(found)


def could_survive(domains: Iterable[FailureDomain], usable: Set[str], replication_factor: int) -> bool:
    """Return whether replicas could be placed on the `usable` nodes so that writes survive the loss of any one domain.

    That takes at least three domains, which is enough for the voters too.
    """
    may_fail = (replication_factor - 1) // 2  # more than half of the replicas have to be in sync
    return sum(min(len(domain.nodes & usable), may_fail) for domain in domains) >= replication_factor


def domains_at_risk(table: Table) -> list[FailureDomain]:
    """Return the zones and hosts whose loss would stop writes, although the cluster has enough of them to survive it.

    This judges only where replicas and voters are, not whether they are in sync.
    """
    domains = failure_domains(Location(row.name, row.zone, dict(row.networks).values()) for row in table.nodes)
    if not could_survive(domains, {row.name for row in table.nodes if row.effective_weight}, table.replication_factor):
        return []
    quorums = {row.replicas for row in table.partitions}
    quorums.add(tuple(row.name for row in table.nodes if row.voter in table.voters))
    shared = [domain for domain in domains if domain.kind != "node"]
    return [domain for domain in shared if any(_needs(names, domain) for names in quorums)]


def _needs(names: Collection[str], domain: FailureDomain) -> bool:
    """Return whether these replicas or voters have no majority without a domain."""
    return 2 * len(domain.nodes.intersection(names)) >= len(names)
