"""A node before it has read its stored replicas."""

from gimmal.wire.messages import Refusal
from tests.harness.cluster.stored_node import StoredNode
from tests.sim.cluster.disk import Disk, SegmentDisk
from tests.unit.node.storage.test_stored_node import incr


def test_a_node_votes_and_answers_before_it_has_read_its_log() -> None:
    node = StoredNode()
    assert node.ask(incr()) == 1
    for _ in range(2):  # the process may end before it has read the log
        node.kill()
        node.boot()
        node.wait(20.0)
        node.core.on_loading(45)
        assert node.core.control.meta.role == "leader"
        facts = node.core.control.status()
        assert (facts["state"], facts["why"]) == ("loading", "n1 is loading its stored replicas, 45 %")
        assert node.ask(incr()) == Refusal.MOVED
    node.start()
    assert node.ask(incr()) == 2


def test_a_new_node_creates_no_cluster_before_it_has_read_its_log() -> None:
    node = StoredNode()
    node.journal = Disk()
    node.segments = SegmentDisk(node.rng)
    node.boot()
    node.wait(1.0)
    assert not node.core.control.cluster
    node.start()
    assert node.ask(incr()) == 1
