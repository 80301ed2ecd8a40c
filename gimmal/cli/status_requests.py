"""Asks all nodes of a cluster for their status."""

from typing import TYPE_CHECKING, Final

from gimmal.cli.meta_group import fetch_cluster
from gimmal.cli.status_report import ClusterReport, NodeReport, NodeStatus
from gimmal.errors import GimmalError, NoRoute

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gimmal.client.cluster_info import Cluster, NodeInfo

_CONCURRENT_REQUESTS: Final = 32
_ROUNDS_MAX: Final = 3


def fetch_report(seeds: tuple[str, ...], timeout: float) -> ClusterReport:
    """Return the cluster by the newest table of its nodes, with the status of each node.

    Raises:
        ConfigError: the key in the environment cannot be used.
        NoRoute: no node replied.
    """
    from gimmal.client.diagnosis import explain, summary  # noqa: PLC0415 - see gimmal.cli
    from gimmal.client.key_source import find_key  # noqa: PLC0415

    key = find_key(None)
    asked, status_by_address = set(seeds), _fetch_status(seeds, timeout)
    if not status_by_address:
        raise NoRoute(
            f"no cluster table from {', '.join(seeds)} within {timeout:g} s: no node replied. "
            + summary({seed: explain(seed, key) for seed in seeds})
        )
    if not _newest(status_by_address):
        return ClusterReport(None, tuple(NodeReport(one, None, status_by_address.get(one, {})) for one in seeds))
    for _ in range(_ROUNDS_MAX):  # the table of a partitioned node is old: another node may have a newer one
        cluster = fetch_cluster(_newest(status_by_address), timeout)
        address_by_name = {row.name: _address_for(row, seeds, cluster) for row in cluster.nodes}
        others = [address for address in address_by_name.values() if address not in asked]
        asked.update(others)
        status_by_address |= _fetch_status(others, timeout)
        if _version(status_by_address[_newest(status_by_address)]) <= cluster.table_version:
            break
    reports = []
    for row in cluster.nodes:
        address = address_by_name[row.name]
        node_status = status_by_address.get(address, {})
        is_same_node = node_status.get("name", row.name) == row.name  # another node may use the address of a failed one
        reports.append(NodeReport(address, row, node_status if is_same_node else {}))
    return ClusterReport(cluster, tuple(reports))


def _fetch_status(addresses: "Sequence[str]", timeout: float) -> dict[str, NodeStatus]:
    """Return the status of each node that replies, by address."""
    from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - see gimmal.cli

    from gimmal.client.admin import ask_status  # noqa: PLC0415
    from gimmal.wire.codec import UnsupportedVersion  # noqa: PLC0415

    def fetch(address: str) -> NodeStatus:
        try:
            return ask_status(address, timeout)
        except UnsupportedVersion as error:
            return {"state": "unreachable", "why": str(error)}
        except GimmalError:
            return {}

    with ThreadPoolExecutor(_CONCURRENT_REQUESTS) as pool:
        replies = zip(addresses, pool.map(fetch, addresses), strict=True)
        return {address: node_status for address, node_status in replies if node_status}


def _newest(status_by_address: dict[str, NodeStatus]) -> str:
    """Return the address of the node with the newest table; empty if no node has one."""
    with_table = [address for address, node_status in status_by_address.items() if _version(node_status) > 0]
    return max(with_table, key=lambda address: _version(status_by_address[address]), default="")


def _version(node_status: NodeStatus) -> int:
    version = node_status.get("table_version", 0)
    return version if isinstance(version, int) else 0


def _address_for(row: "NodeInfo", seeds: tuple[str, ...], cluster: "Cluster") -> str:
    """Return a node's client address in the network of the seeds, which is the one that a client uses."""
    for other in cluster.nodes:
        for network, addresses in other.addresses.items():
            if addresses.client in seeds and network in row.addresses:
                return row.addresses[network].client
    return next(iter(row.addresses.values())).client
