"""Collects the data on nodes and partitions for the live status page, from the cluster table and each node's status."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from gimmal.client.admin.requests import ask_status
from gimmal.client.options import KeySource
from gimmal.cluster.table import ALIVE, NodeRow, PartitionRow
from gimmal.errors import GimmalError
from gimmal.monitoring.readiness import DOWN, SLOW, outage, shown_state
from gimmal.node.clocks import read_clocks
from gimmal.node.core import NodeCore

_TIMEOUT_S: Final = 1.0
_CONCURRENT_REQUESTS: Final = 8
_SHOWN: Final = (
    *("meta_role", "uptime_s", "operations", "queue_listings", "latency_us", "slow"),
    *("connections", "entries", "memory_bytes", "max_memory_bytes", "cache_bytes", "kept_key_bytes", "queue_bytes"),
)


class ClusterView:
    """Describes the cluster of a node. `key` returns the key for requests to the other nodes."""

    def __init__(self, core: NodeCore, key: Callable[[], KeySource]) -> None:
        self._core = core
        self._key = key
        self._threads = ThreadPoolExecutor(_CONCURRENT_REQUESTS, "gimmal-http-status")

    async def describe(self) -> dict[str, Any]:
        """Return the cluster as JSON data. It has no nodes while this node has no table."""
        core, now = self._core, read_clocks()
        table = core.data.table
        nodes, partitions = (table.nodes, table.partitions) if table is not None else ((), ())
        return {
            "name": core.name,
            "at_s": now.seconds,
            "why": core.control.status_reason(),
            "outage": outage([core.status(now)]),
            "partitions": [_partition(row) for row in partitions],
            "nodes": await asyncio.gather(*map(self._node, nodes)),
        }

    async def _node(self, row: NodeRow) -> dict[str, Any]:
        (_, (address, _)), *_ = row.networks  # the address for clients in the default network
        if row.name == self._core.name:
            status = self._core.status(read_clocks())
        elif row.status == ALIVE:
            status = await asyncio.wrap_future(self._threads.submit(self._fetch_status, row.name, address))
        else:
            status = {"state": DOWN}
        shown = {key: status.get(key) for key in _SHOWN}
        state = SLOW if status.get("slow") else shown_state(status)
        return {"name": row.name, "address": address, "zone": row.zone, "state": state, **shown}

    def _fetch_status(self, name: str, address: str) -> dict[str, int | str]:
        try:
            status = ask_status(address, _TIMEOUT_S, self._key())
        except GimmalError:
            status = {}
        return status if status.get("name") == name else {"state": "unreachable"}


def _partition(row: PartitionRow) -> dict[str, Any]:
    return {
        "leader": row.leader,
        "replicas": row.replicas,
        "adding": row.adding,
        "in_sync": [member.name for member in row.in_sync],
        "is_lost": row.is_lost,
    }
