"""A node that sends and does not receive is fenced, on whole nodes in simulated time."""

import pytest

from tests.transcripts.nodes_stage import Stage

pytestmark = pytest.mark.slow

NAMES = ("n1", "n2", "n3")


class Nodes:
    """Three nodes that serve. `leader` leads the meta group at the start."""

    def __init__(self) -> None:
        self.stage = Stage()
        self.do("replicas 3", *(f"start {name} expect 3 join n1 n2 n3" for name in NAMES), "run 5")
        (self.leader,) = (name for name in NAMES if self.stage.processes[name].core.control.meta.is_leader)
        self.voter, self.witness = (name for name in NAMES if name != self.leader)

    def do(self, *lines: str) -> list[str]:
        return [text for line in lines for text in self.stage.perform(line.split()[0], line.split()[1:])]

    def block(self, name: str) -> None:
        """Drop all messages to a node."""
        self.do(*(f"cut {other}->{name}" for other in NAMES))

    def fenced(self) -> list[str]:
        table = self.stage.processes[self.witness].core.control.table
        assert table is not None
        return [row.name for row in table.nodes if row.status != "alive"]


@pytest.mark.parametrize("role", ["voter", "leader"])
def test_a_node_that_only_sends_is_fenced_until_it_receives_again(role: str) -> None:
    nodes = Nodes()
    name = getattr(nodes, role)
    nodes.block(name)
    nodes.do("run 2.2")
    assert nodes.fenced() == [name]
    assert not [line for line in nodes.do("run 6") if "unfenced" in line]
    assert nodes.fenced() == [name]
    nodes.do("heal", "run 5")
    assert nodes.fenced() == []


def test_replies_of_other_voters_do_not_count() -> None:
    """They name the leader, but only the leader grants leases."""
    nodes = Nodes()
    nodes.do(f"cut {nodes.leader}->{nodes.voter}", "run 2.4")
    for _ in range(10):
        assert nodes.fenced() == [nodes.voter]
        nodes.do("run 0.5")


def test_a_node_that_misses_replies_for_a_second_has_a_lease_again_soon() -> None:
    nodes = Nodes()
    nodes.block(nodes.voter)
    nodes.do("run 1", "heal", "run 0.5")
    assert nodes.stage.processes[nodes.voter].core.control.lease_until() > nodes.stage.now
    assert not [line for line in nodes.do("run 3") if "fenced" in line]


def test_a_leader_that_only_sends_is_replaced_without_the_wait_for_an_election_timeout() -> None:
    nodes = Nodes()
    nodes.block(nodes.leader)
    assert [line for line in nodes.do("run 1") if "elected as leader" in line]
