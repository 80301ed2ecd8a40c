"""`wait_balanced` does not trust a cluster table from before a fault, in which all replicas still look in sync."""

from dataclasses import replace
from unittest import mock

import pytest

from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo
from gimmal.testing.node_checks import NodeChecks, NotYet
from gimmal.types import NodeStatus

NAMES = ("n1", "n2", "n3")
NODES = tuple(NodeInfo(name, {}, "alive", 1, "voter", "", 1, int(name == "n1"), 1) for name in NAMES)
BALANCED = Cluster("", 7, NAMES, NODES, (PartitionInfo("n1", NAMES, NAMES),), replication_factor=3)
WELL: NodeStatus = {"table_version": 7, "has_lease": 1, "replicas_max": 3}


def check_balanced(cluster: Cluster, **running: NodeStatus) -> None:
    places, processes = dict.fromkeys(NAMES, mock.Mock()), dict.fromkeys(running, mock.Mock())
    checks = NodeChecks(places, processes, str, None, lambda: None)
    with mock.patch.object(checks, "check_serving", running.get):
        checks.check_balanced(mock.Mock(cluster=lambda: cluster), "n1")


def test_a_table_that_all_nodes_have_is_trusted() -> None:
    check_balanced(BALANCED, n1=WELL, n2=WELL, n3=WELL)


def test_a_table_is_not_trusted_if_a_node_has_a_newer_one() -> None:
    with pytest.raises(NotYet, match="version 8"):
        check_balanced(BALANCED, n1=WELL, n2={**WELL, "table_version": 8}, n3=WELL)


def test_a_table_is_not_trusted_while_a_node_has_no_lease() -> None:
    with pytest.raises(NotYet, match="no lease"):
        check_balanced(BALANCED, n1=WELL, n2={**WELL, "has_lease": 0}, n3=WELL)


def test_a_running_node_that_has_yet_to_join_is_awaited() -> None:
    with pytest.raises(NotYet, match="n4"):
        check_balanced(BALANCED, n1=WELL, n2=WELL, n3=WELL, n4={**WELL, "has_lease": 0})


@pytest.mark.parametrize("state", ["alive", "unreachable"])
def test_a_table_is_not_trusted_until_a_killed_node_is_fenced(state: str) -> None:
    seen = replace(BALANCED, nodes=(*NODES[:2], replace(NODES[2], state=state)))
    with pytest.raises(NotYet, match="declared failed"):
        check_balanced(seen, n1=WELL, n2=WELL)
