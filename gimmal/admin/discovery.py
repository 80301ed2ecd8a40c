"""Finds the cluster table and the other nodes behind some seeds, and checks that they are the expected cluster."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from gimmal.errors import GimmalError, NoRoute
from gimmal.types import NodeStatus

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster, NodeInfo

_SEARCH_TIMEOUT_S: Final = 3.0


def fetch_cluster(seeds: str, timeout: float) -> "Cluster":
    """Return the cluster by the newest table that a node has."""
    from gimmal.client.sync.client import connect  # noqa: PLC0415 - see gimmal.cli

    with connect(seeds, timeout=timeout) as client:
        return client.cluster()


def nodes_behind(seeds: tuple[str, ...], timeout: float, *, is_checked: bool = False) -> Iterator[str]:
    """Yield the other addresses in the cluster table, if a client gets one from the seeds.

    A request reaches one process behind a seed, which may hang or have no cluster. A client tries the others too.
    With `is_checked`, only the addresses that lead to their node count, because any other would serve a command too.
    """
    from gimmal.admin.requests import ask_status_of  # noqa: PLC0415 - see gimmal.cli

    try:
        cluster = fetch_cluster(",".join(seeds), min(timeout, _SEARCH_TIMEOUT_S))
    except GimmalError:
        return
    for node in cluster.nodes:
        if node.state == "alive" and node.address not in seeds:
            with suppress(GimmalError):
                if is_checked:
                    ask_status_of(node.name, cluster.id, node.address, timeout)
                yield node.address


def advertised_address(row: "NodeInfo", seeds: tuple[str, ...], cluster: "Cluster") -> str:
    """Return the client address that a node advertises in the network of the seeds."""
    for other in cluster.nodes:
        for network, addresses in other.addresses.items():
            if addresses.is_seed(seeds) and network in row.addresses:
                return row.addresses[network].client
    return next(iter(row.addresses.values())).client


def check_cluster_id(cluster_id: str, status_by_address: Mapping[str, NodeStatus]) -> None:
    """Raise NoRoute if one of these nodes belongs to another cluster than that of `cluster_id`."""
    from gimmal.client.core.cluster_id import admits, describe_wrong_cluster  # noqa: PLC0415

    clusters = {address: str(one["cluster"]) for address, one in status_by_address.items() if one.get("cluster")}
    if others := {address: cluster for address, cluster in clusters.items() if not admits(cluster_id, cluster)}:
        raise NoRoute(describe_wrong_cluster(cluster_id, others))
