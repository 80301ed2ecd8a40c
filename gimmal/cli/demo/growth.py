"""The rebalancing chapter of `gimmal demo`: nodes join the cluster, and nodes are lost for good."""

from collections import Counter
from typing import Final

from gimmal.cli.demo.keys import Increments
from gimmal.cli.demo.report import Report
from gimmal.client.sync.client import Client
from gimmal.testing import LocalCluster

_REPLICAS: Final = 3
_INCREMENTS: Final = 100


def growth(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Add a node and lose another one for good during increments, and check where the replicas are."""
    before = client.get("visits")
    with Increments(cluster) as increments:
        added = cluster.add_node()
        report.say(f"{added} joins while clients increment 'visits'")
        share = len(client.cluster().partitions) * _REPLICAS // len(cluster.names)
        report.check_becomes(
            f"each of the four nodes has {share} replicas, all in sync",
            dict.fromkeys(cluster.names, share),
            lambda: _replicas_in_sync(client),
        )
        lost = cluster.leader_of("visits")
        cluster.kill(lost)
        report.say(f"kill -9 {lost}, the leader of 'visits'; gimmal forget {lost}: it will not come back")
        cluster.forget(lost)
        report.check_becomes(
            "the other three have all replicas again",
            {name: len(client.cluster().partitions) for name in cluster.names if name != lost},
            lambda: _replicas_in_sync(client),
        )
        increments.wait_for(_INCREMENTS)
    report.say(f"longest time without a confirmed increment: {1000 * increments.longest_pause_s:,.0f} ms")
    report.check("no increment failed", [], increments.errors)
    report.check(
        f"the counter grew by {increments.count:,}, the number of confirmed increments",
        before + increments.count,
        client.get("visits"),
    )


def _replicas_in_sync(client: Client) -> Counter[str]:
    return Counter(name for partition in client.cluster().partitions for name in partition.in_sync)
