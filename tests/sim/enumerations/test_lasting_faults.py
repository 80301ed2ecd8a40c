"""A cluster serves its clients with any one fault that does not heal. `lasting_faults.py` has the rule."""

from collections.abc import Callable

import pytest

from tests.sim.cluster.host import Host
from tests.sim.cluster.node_subject import PARTITIONS
from tests.sim.enumerations.lasting_faults import REACTS_IN_S, Cluster

pytestmark = pytest.mark.slow

_OF_NODES = (
    *(Cluster.kill, Cluster.hang, Cluster.drop_incoming, Cluster.drop_outgoing, Cluster.flap),
    *(Cluster.stall_disk, Cluster.fill_disk, Cluster.slow_disk, Cluster.slow_cpu, Cluster.slow_network),
)


@pytest.mark.parametrize("node", ["M", "A"])
@pytest.mark.parametrize("fault", _OF_NODES)
def test_three_nodes_serve_with_a_faulty_one(fault: Callable[[Cluster, Host], None], node: str) -> None:
    cluster = Cluster()
    fault(cluster, cluster.nodes[node])
    cluster.check_service()


@pytest.mark.parametrize(("one", "other"), [("M", "A"), ("A", "B")])
@pytest.mark.parametrize("fault", [Cluster.break_link, Cluster.flap_link, Cluster.slow_link])
def test_three_nodes_serve_with_a_faulty_link(
    fault: Callable[[Cluster, Host, Host], None], one: str, other: str
) -> None:
    cluster = Cluster()
    fault(cluster, cluster.nodes[one], cluster.nodes[other])
    cluster.check_service(
        rounds=3 if fault is Cluster.flap_link else 1,  # each flap delays a write or two, so it needs a larger sample
        may_be_slow=fault is Cluster.slow_link,  # neither end is to blame: both are fast for the others
    )


@pytest.mark.parametrize(("source", "target"), [("M", "A"), ("A", "M"), ("A", "B")])
def test_three_nodes_serve_with_a_link_that_works_in_one_direction(source: str, target: str) -> None:
    cluster = Cluster()
    cluster.break_one_way(cluster.nodes[source], cluster.nodes[target])
    cluster.check_service()


@pytest.mark.parametrize("other", ["M", "B", "C", "D"])
def test_five_nodes_serve_with_a_broken_link(other: str) -> None:
    """The links of a node differ, because only some of the others follow the partitions that it leads."""
    cluster = Cluster(5)
    cluster.break_link(cluster.nodes["A"], cluster.nodes[other])
    cluster.check_service()


@pytest.mark.parametrize("node", ["M", "A"])
def test_a_past_stall_of_all_disks_does_not_delay_a_failover(node: str) -> None:
    cluster = Cluster()
    for host in cluster.nodes.values():
        cluster.stall_disk(host, 6.0)
    cluster.write(12.0)
    cluster.hang(cluster.nodes[node])
    cluster.check_service(after_s=5.0)


def test_the_table_comes_to_rest_behind_a_broken_link() -> None:
    """Clients do not notice churn, but each change costs a sync on all voters, and a fetch by every client."""
    cluster = Cluster()
    busy = range(PARTITIONS // 2)  # in the others, an unreachable follower still has all entries
    cluster.break_link(cluster.nodes["A"], cluster.nodes["B"])
    cluster.write(REACTS_IN_S, busy)
    before = cluster.table_version
    cluster.write(10.0, busy)
    assert cluster.table_version - before <= 3
