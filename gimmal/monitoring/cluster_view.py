"""Collects the data on nodes and partitions for the live status page, from the cluster table and each node's status."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from gimmal.admin.readiness import DOWN, SLOW, outage, shown_state, slowness
from gimmal.admin.requests import ask_status
from gimmal.client.options import KeySource
from gimmal.cluster.table import ALIVE, NodeRow, PartitionRow, Table
from gimmal.errors import GimmalError
from gimmal.types import NodeStatus

_TIMEOUT_S: Final = 1.0
_CONCURRENT_REQUESTS: Final = 8
_SHOWN: Final = (
    *("address", "meta_role", "uptime_s", "operations", "health_listings", "latency_us", "slow"),
    *("connections", "entries", "memory_bytes", "max_memory_bytes", "cache_bytes", "kept_key_bytes", "queue_bytes"),
)


def _default_address(node: NodeRow) -> str:
    (_, default), *_ = node.networks
    return default.client


class ClusterView:
    """Describes a cluster. `key` returns the key for requests to its nodes, and `address_of` where to send them."""

    def __init__(self, key: Callable[[], KeySource], address_of: Callable[[NodeRow], str] = _default_address) -> None:
        self._key = key
        self._address_of = address_of
        self._threads = ThreadPoolExecutor(_CONCURRENT_REQUESTS, "gimmal-http-status")

    async def describe(self, table: Table | None, own: NodeStatus) -> dict[str, Any]:
        """Return the cluster as JSON data. `own` is the status of the node that serves the page, or empty."""
        nodes, partitions = (table.nodes, table.partitions) if table is not None else ((), ())
        cluster = table.cluster.hex() if table is not None else ""
        at_s = time.monotonic()
        statuses = await asyncio.gather(*(self._status(row, cluster, own) for row in nodes))
        return {
            "name": own.get("name"),
            "at_s": at_s,
            "outage": outage([own] if own else statuses),
            "partitions": [_partition(row) for row in partitions],
            "nodes": list(map(_node, nodes, statuses)),
        }

    async def _status(self, row: NodeRow, cluster: str, own: NodeStatus) -> NodeStatus:
        address = self._address_of(row) or _default_address(row)
        if row.name == own.get("name"):
            status = own
        elif row.status == ALIVE:
            status = await asyncio.wrap_future(self._threads.submit(self._fetch_status, cluster, row.name, address))
        else:
            status = {"state": DOWN}
        return status | {"address": address}

    def _fetch_status(self, cluster: str, name: str, address: str) -> NodeStatus:
        try:
            status = ask_status(address, _TIMEOUT_S, self._key())
        except GimmalError:
            status = {}
        is_right_node = status.get("name") == name and status.get("cluster") in ("", cluster)
        return status if is_right_node else {"state": "unreachable"}


def _node(row: NodeRow, status: NodeStatus) -> dict[str, Any]:
    state = SLOW if status.get("slow") else shown_state(status)
    shown = {key: status.get(key) for key in _SHOWN} | ({"slow": slowness(status)} if state == SLOW else {})
    return {"name": row.name, "zone": row.zone, "state": state, **shown}


def _partition(row: PartitionRow) -> dict[str, Any]:
    return {
        "leader": row.leader,
        "replicas": row.replicas,
        "adding": row.adding,
        "in_sync": [member.name for member in row.in_sync],
        "is_lost": row.is_lost,
    }
