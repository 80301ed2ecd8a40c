"""The data of `gimmal status`: a report for each node, and one for the cluster.

`fetch_report` requests the status of all nodes concurrently, and builds the reports from the replies.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final

from gimmal.admin.discovery import advertised_address, check_cluster_id, fetch_cluster, nodes_behind
from gimmal.admin.readiness import DOWN, SLOW, outage, shown_state, slowness, wait_for_core
from gimmal.errors import DIVERGED_ADVICE, GimmalError, NoRoute, RemoteProtocolError
from gimmal.types import NodeStatus

if TYPE_CHECKING:
    from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo


_CLIENT_MEMORY: Final = ("unread_bytes", "consume_bytes", "delayed_bytes", "subscription_bytes", "backlog_bytes")
_MEMORY: Final = ("max_memory_bytes", "cache_bytes", "kept_key_bytes", "queue_bytes", "kept_percent")
_PROCESS: Final = ("resident_bytes", "process_limit_bytes", "process_limit_kind")
_TRANSACTIONS: Final = ("transactions_prepared", "transactions_oldest_s")
_STORAGE: Final = ("storage", "fsync", "disk_bytes", "disk_free_bytes", "disk_write_us", "disk_write_us_max")

_AHEAD_MIN, _AHEAD_MAX = "time_ahead_min_ms", "time_ahead_max_ms"
"""Added to a status: how far the node's time is ahead of this machine's monotonic clock, at least and at most."""
_STARVED_US: Final = 25_000  # the default of `tolerated_latency_s`
_STARTS_WITHIN_S: Final = 10


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A node: its row in the cluster table (None: not in it), and its own status (empty: it did not reply)."""

    address: str
    row: "NodeInfo | None"
    status: NodeStatus

    @property
    def name(self) -> str:
        """The name of the node, or its address if the name is unknown."""
        return self.row.name if self.row is not None else str(self.status.get("name", self.address))

    @property
    def state(self) -> str:
        """The node's own state, or what the table says about its replicas if it serves.

        A fenced node that does not reply is "down"; another one without a reply is "unreachable".
        """
        row, own = self.row, shown_state(self.status) if self.status else "unreachable"
        if row is None or own == "loading":
            return own
        if row.state not in ("alive", "unreachable"):
            return row.state if self.status else DOWN
        if own != "serving":
            return own
        if not row.weight:
            return "draining" if row.partitions_held or row.role else "drained"
        if self.status.get("slow"):
            return SLOW
        return "catching-up" if row.partitions_in_sync < row.partitions_held else own

    @property
    def is_registered(self) -> bool:
        """Whether the process that replied is the one in the cluster table, and not another one with its name."""
        return self.row is not None and self.status.get("incarnation") == self.row.incarnation

    @property
    def reason(self) -> str:
        """Why the node is not serving, as it reports itself; else empty."""
        return str(self.status.get("why", ""))

    @property
    def clock(self) -> str:
        """How far the node's wall clock is from the time of the cluster, if it is more than 1 s; else empty."""
        from gimmal.node.cluster_clock import FAR_MS, describe_offset  # noqa: PLC0415

        offset_ms = int(self.status.get("clock_offset_ms", 0))
        return describe_offset(offset_ms) if abs(offset_ms) > FAR_MS else ""

    @property
    def disk_refusal(self) -> str:
        """Why the node accepts no new data, because of a full disk; else empty."""
        return "" if self.status.get("missing_files") else str(self.status.get("disk_refusal", ""))

    @property
    def role(self) -> str:
        """The node's role in the meta group: leader, voter, learner or none. Without its reply, voter or none."""
        known = self.row.role if self.row is not None else ""
        own = str(self.status.get("meta_role", known or "none"))
        is_replaced = own == "voter" and self.row is not None and not known  # a voter does not learn of its removal
        return "none" if is_replaced else own

    def link_to(self, other: "NodeReport") -> str:
        """Return what this node finds wrong with its link to another one, or an empty text."""
        if other.name in str(self.status.get("broken_links", "")).split(","):
            return "broken or very slow"
        return "slow" if other.name in str(self.status.get("slow_links", "")).split(",") else ""

    def as_fields(self) -> dict[str, Any]:
        """Return the fields for `--json`. Those that only the node knows are None if it did not reply."""
        row, own = (
            self.row,
            ("table_version", "entries", "memory_bytes", "operations", "connections", "uptime_s", "cpu_wait_percent"),
        )
        return {
            "name": self.name,
            "state": self.state,
            "why": self.reason,
            "addresses": {name: addresses._asdict() for name, addresses in row.addresses.items()} if row else {},
            "incarnation": row.incarnation if row else self.status.get("incarnation"),
            "role": self.role,
            "partitions_led": row.partitions_led if row else 0,
            "partitions_held": row.partitions_held if row else 0,
            "partitions_in_sync": row.partitions_in_sync if row else 0,
            "weight": row.weight if row else None,
            "max_feature_level": row.max_feature_level if row else None,
            **{name: self.status.get(name) for name in (*own, "clock_offset_ms", "subscriptions", "slow_subscribers")},
            **{name: self.status.get(name) for name in (*_CLIENT_MEMORY, *_STORAGE, "version", "protocol")},
            **{name: self.status.get(name) for name in (*_TRANSACTIONS, *_MEMORY, *_PROCESS, "latency_us")},
        }


@dataclass(frozen=True, slots=True)
class ClusterReport:
    """A cluster at one time; `cluster` is None if the nodes that replied have not formed one.

    `foreign` are the nodes of other clusters that have replied at a seed, or at the address of a node of this one.
    """

    cluster: "Cluster | None"
    nodes: tuple[NodeReport, ...]
    foreign: tuple[NodeReport, ...] = ()

    @property
    def outage(self) -> str:
        """Why the cluster is unavailable; empty if it is available, or was not formed yet."""
        own = [node for node in self.nodes if self.cluster is None or node.status.get("cluster") == self.cluster.id]
        return outage(node.status for node in own)

    @property
    def divergence(self) -> str:
        """Which replicas keep confirmed writes that their leaders lack, and what to do; else empty."""
        found = [f"{node.name} in {text}" for node in self.nodes if (text := node.status.get("diverged_partitions"))]
        if not found:
            return ""
        return f"replicas diverged: the leaders lack confirmed writes of {'; of '.join(found)}. {DIVERGED_ADVICE}"

    @property
    def shut_out(self) -> str:
        """Which node cannot register with its stored replicas, and what to do; else empty."""
        return next((str(text) for node in self.nodes if (text := node.status.get("shut_out"))), "")

    @property
    def restoring(self) -> str:
        """That an unfinished restore keeps clients out, and what to do; else empty."""
        if not max([node.status for node in self.nodes], key=_version, default={}).get("restoring"):
            return ""
        return (
            "a backup is being restored, and clients are kept out. If gimmal restore no longer runs, repeat it, or "
            "give it up with gimmal restore --abort"
        )

    @property
    def missing_files(self) -> list[str]:
        """A line for each node whose files were deleted, with what to do."""
        return [f"{node.name}: {text}" for node in self.nodes if (text := node.status.get("missing_files"))]

    @property
    def slow_nodes(self) -> list[str]:
        """A line for each node that is much slower than its peers, with the figures."""
        return [text for node in self.nodes if (text := slowness(node.status))]

    @property
    def poor_links(self) -> list[str]:
        """A line for each slow or broken link. Both ends have to report it, because otherwise a node is the cause."""
        return [
            _poor_link(one, other, state)
            for one, other in combinations(self.nodes, 2)
            if (state := one.link_to(other)) and other.link_to(one)
        ]

    @property
    def starved_nodes(self) -> list[str]:
        """A line for each node whose waits for a core delay all its replies, unless it has only just started."""
        return [
            f"{wait_for_core(node.status)}: give it more CPU time, or move other work off its machine"
            for node in self.nodes
            if int(node.status.get("cpu_wait_us", 0)) >= _STARVED_US and int(node.status["uptime_s"]) > _STARTS_WITHIN_S
        ]

    @property
    def clock_faults(self) -> list[str]:
        """Lines about the nodes that disagree about the date, or about the time that measures durations."""
        from gimmal.node.cluster_clock import FAR_MS  # noqa: PLC0415

        lines = [f"{node.name}: wall clock {node.clock}" for node in self.nodes if node.clock]
        timed = {node.name: node.status for node in self.nodes if _AHEAD_MIN in node.status}
        if timed:
            latest = max(timed, key=lambda name: int(timed[name][_AHEAD_MIN]))
            gaps_ms = {name: int(timed[latest][_AHEAD_MIN]) - int(one[_AHEAD_MAX]) for name, one in timed.items()}
            lines += [
                f"{name}: its time for durations is {gap_ms / 1000:,.1f} s behind that of {latest}"
                for name, gap_ms in gaps_ms.items()
                if gap_ms > FAR_MS
            ]
        elif waiting := [node.name for node in self.nodes if node.is_registered and node.status.get("time_ms") == 0]:
            lines.append(f"{', '.join(waiting)}: no time of the cluster yet, which needs the clocks of most voters")
        return lines

    def as_fields(self) -> dict[str, Any]:
        """Return the fields for `--json`."""
        cluster = self.cluster
        return {
            "outage": self.outage,
            "divergence": self.divergence,
            "shut_out": self.shut_out,
            "restoring": self.restoring,
            "cluster": cluster.id if cluster else None,
            "table_version": cluster.table_version if cluster else 0,
            "voters": cluster.voters if cluster else (),
            "partitions": len(cluster.partitions) if cluster else 0,
            "partitions_without_leader": self.numbers(lambda partition: partition.leader is None),
            "partitions_lost": self.numbers(lambda partition: partition.is_lost),
            "partitions_with_lost_writes": self.numbers(lambda partition: partition.has_lost_writes),
            "partitions_reassigned": self.numbers(lambda partition: bool(partition.adding or partition.removing)),
            "feature_level": cluster.feature_level if cluster else None,
            "replication_factor": cluster.replication_factor if cluster else 0,
            "rebalancing": cluster.rebalancing if cluster else None,
            "nodes": [node.as_fields() for node in self.nodes],
            "nodes_of_other_clusters": [
                {"name": node.name, "address": node.address, "cluster": node.status["cluster"]} for node in self.foreign
            ],
        }

    def numbers(self, matches: "Callable[[PartitionInfo], bool]") -> list[int]:
        """Return the numbers of the partitions that match."""
        partitions = self.cluster.partitions if self.cluster is not None else ()
        return [number for number, partition in enumerate(partitions) if matches(partition)]


def is_empty(row: "NodeInfo | None") -> bool:
    """Return whether a node is drained or removed: it has no replica and no vote, and gets none."""
    return row is None or not (row.partitions_held or row.role or row.weight)


_CONCURRENT_REQUESTS: Final = 32
_ROUNDS_MAX: Final = 3
_SEARCH_AFTER_S: Final = 0.25
_OUTAGE_TIMEOUT_S: Final = 2.0


def fetch_for_decision(seeds: str, timeout: float) -> ClusterReport:
    """Return the report for a command that changes the cluster. It waits only briefly for failed nodes.

    Raises:
        NoRoute: no node replied.
    """
    return fetch_report(seeds, min(timeout, _OUTAGE_TIMEOUT_S))


def fetch_report(seeds: str | tuple[str, ...], timeout: float) -> ClusterReport:
    """Return the cluster by the newest table of its nodes, with the status of each node.

    Raises:
        ConfigError: the key in the environment cannot be used.
        NoRoute: no node replied, or the seeds lead to another cluster than their URL names.
    """
    from gimmal.client.core.address_book import choose_address  # noqa: PLC0415
    from gimmal.client.net.diagnosis import explain, summary  # noqa: PLC0415
    from gimmal.client.options import SCHEME, cluster_id_of, find_key, parse_seeds  # noqa: PLC0415

    seeds, cluster_id = parse_seeds(seeds), cluster_id_of(seeds)
    key = find_key(None, seeds)
    asked = set(seeds)
    status_by_address, others = _ask_seeds(seeds, timeout)
    if not _newest(status_by_address, cluster_id):
        asked.update(others)
        status_by_address |= _fetch_status(others, timeout)
    if not status_by_address:
        raise NoRoute(
            f"no cluster table from {', '.join(seeds)} within {timeout:g} s: no node replied. "
            + summary({seed: explain(seed, key) for seed in seeds})
        )
    if not _newest(status_by_address, cluster_id):
        check_cluster_id(cluster_id, status_by_address)
        return ClusterReport(None, tuple(NodeReport(one, None, status_by_address.get(one, {})) for one in seeds))
    for _ in range(_ROUNDS_MAX):  # the table of a partitioned node is old: another node may have a newer one
        address = _newest(status_by_address, cluster_id)
        cluster = fetch_cluster(f"{SCHEME}{address}/?cluster_id={cluster_id}" if cluster_id else address, timeout)
        address_by_name = {row.name: advertised_address(row, seeds, cluster) for row in cluster.nodes}
        others = [address for address in address_by_name.values() if address not in asked]
        asked.update(others)
        status_by_address |= _fetch_status(others, timeout)
        newest = status_by_address[_newest(status_by_address, cluster_id)]
        if newest.get("cluster", cluster.id) == cluster.id and _version(newest) <= cluster.table_version:
            break
    foreign = {
        address: NodeReport(address, None, node_status)
        for address, node_status in status_by_address.items()
        if node_status.get("cluster") not in (None, "", cluster.id)
    }
    node_at = {at: str(one["name"]) for at, one in status_by_address.items() if one.get("cluster") == cluster.id}
    reports = []
    for row in cluster.nodes:
        address = choose_address(row.name, address_by_name[row.name], node_at, node_at)
        node_status = status_by_address.get(address, {}) if address not in foreign else {}
        is_same_node = node_status.get("name", row.name) == row.name  # another node may use the address of a failed one
        reports.append(NodeReport(address, row, node_status if is_same_node else {}))
    in_use = {*seeds, *(report.address for report in reports)}
    return ClusterReport(cluster, tuple(reports), tuple(one for one in foreign.values() if one.address in in_use))


def _ask_seeds(seeds: tuple[str, ...], timeout: float) -> tuple[dict[str, NodeStatus], list[str]]:
    """Return the status of the seeds that reply. Unless they soon show a cluster, also return the nodes behind them.

    The search runs during the wait for silent seeds, so that it does not delay the report of an outage.
    """
    from concurrent.futures import ThreadPoolExecutor, wait  # noqa: PLC0415 - see gimmal.cli

    with ThreadPoolExecutor(1) as pool:
        statuses = pool.submit(_fetch_status, seeds, timeout)
        has_cluster = wait([statuses], _SEARCH_AFTER_S).done and _newest(statuses.result())
        others = [] if has_cluster else list(nodes_behind(seeds, timeout))
        return statuses.result(), others


def _fetch_status(addresses: Sequence[str], timeout: float) -> dict[str, NodeStatus]:
    """Return the status of each node that replies, by address."""
    from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - see gimmal.cli

    from gimmal.admin.requests import ask_status  # noqa: PLC0415
    from gimmal.wire.codec import UnsupportedVersion  # noqa: PLC0415

    def fetch(address: str) -> NodeStatus:
        asked_at_s = time.monotonic()
        try:
            return _with_time_bounds(ask_status(address, timeout), asked_at_s, time.monotonic())
        except UnsupportedVersion as error:
            return {"state": "unreachable", "why": str(error), "protocol": error.version}
        except RemoteProtocolError as error:  # a node of the next version names both in its reply
            return {"state": "unreachable", "why": str(error)}
        except GimmalError:
            return {}

    with ThreadPoolExecutor(_CONCURRENT_REQUESTS) as pool:
        replies = zip(addresses, pool.map(fetch, addresses), strict=True)
        return {address: node_status for address, node_status in replies if node_status}


def _with_time_bounds(status: NodeStatus, asked_at_s: float, replied_at_s: float) -> NodeStatus:
    """Make the time in a status comparable with those of other nodes, which reply at other moments."""
    time_ms = status.get("time_ms")
    if not (time_ms and isinstance(time_ms, int)):
        return status
    return status | {_AHEAD_MIN: time_ms - int(replied_at_s * 1000), _AHEAD_MAX: time_ms - int(asked_at_s * 1000)}


def _newest(status_by_address: dict[str, NodeStatus], cluster_id: str = "") -> str:
    """Return the address with the newest table of the cluster that most nodes name; empty if no node has one.

    With a `cluster_id`, only the nodes of that cluster count.
    """
    from gimmal.client.core.cluster_id import admits  # noqa: PLC0415 - see gimmal.cli

    with_table = [
        address
        for address, node_status in status_by_address.items()
        if _version(node_status) > 0 and admits(cluster_id, str(node_status.get("cluster")))
    ]
    sizes = Counter(node_status.get("cluster") for node_status in status_by_address.values())
    ranks = {address: (sizes[one.get("cluster")], _version(one)) for address, one in status_by_address.items()}
    return max(with_table, key=ranks.__getitem__, default="")


def _version(node_status: NodeStatus) -> int:
    version = node_status.get("table_version", 0)
    return version if isinstance(version, int) else 0


def _poor_link(one: NodeReport, other: NodeReport, state: str) -> str:
    """Return the line about a link. A node that waits for a core answers probes late, as a slow network does."""
    link = f"the link between {one.name} and {other.name}"
    if waits := " and ".join(filter(None, (wait_for_core(one.status), wait_for_core(other.status)))):
        return f"{link} seems {state}, but {waits}: add CPU time first"
    is_measured = "cpu_wait_percent" in one.status and "cpu_wait_percent" in other.status
    advice = "check the network between their peer addresses"
    return f"{link} is {state}: {advice}" + (
        ", because neither waits for a core" if is_measured else ", and their load"
    )
