"""A leader with subscribers transfers its leadership only to a replica that they have had the time to find."""

from dataclasses import replace

import pytest

from gimmal.node.pubsub.publisher import SUBSCRIBED_WITHIN_S
from gimmal.node.server import _LEAVES_WITHIN_S
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.wire import topics
from tests.harness.cluster.data_planes import DataPlanes

NEWS = b"news"
CHANNEL, PATTERN = topics.topic_of(topics.CHANNEL, NEWS), topics.topic_of(topics.PATTERN, b"n*")


def subscribed(topic: bytes, *replicas: str) -> DataPlanes:
    """Return three nodes with a subscriber at n1, which leads."""
    planes = DataPlanes(replicas=replicas)
    planes.settle()
    planes["n1"].on_subscription(b"\1" + topics.receiver_of(bytes(topics.TOKEN_BYTES), topic))
    return planes


def add_replica(planes: DataPlanes, name: str) -> None:
    names = *planes.table.partitions[0].replicas, name
    planes.change(replicas=names, in_sync=planes.in_sync(*names))
    planes.adopt()
    planes.settle()


def suggest(planes: DataPlanes, target: str) -> None:
    rows = enumerate(planes.table.partitions)
    transfers = [LeadershipTransfer(number, row.epoch, row.version, target) for number, row in rows]
    planes["n1"].transfer_leaderships(transfers, planes.instant())


def transferee(planes: DataPlanes) -> str:
    state = planes.replica("n1", NEWS).leader_state
    assert state is not None
    return state.transferee


@pytest.mark.parametrize("topic", [CHANNEL, PATTERN])
def test_a_transfer_to_a_new_replica_waits(topic: bytes) -> None:
    planes = subscribed(topic, "n1")
    add_replica(planes, "n2")
    suggest(planes, "n2")
    assert not transferee(planes)
    planes.run(SUBSCRIBED_WITHIN_S)
    suggest(planes, "n2")
    assert transferee(planes) == "n2"


def test_partitions_without_subscribers_do_not_wait() -> None:
    planes = subscribed(CHANNEL, "n1")
    add_replica(planes, "n2")
    suggest(planes, "n2")
    assert list(planes["n1"].serving.served.values()) == [planes.replica("n1", NEWS)]


def test_a_node_that_was_fenced_counts_as_new() -> None:
    planes = subscribed(PATTERN, "n1", "n2", "n3")
    for change in (planes.fence, planes.unfence):
        change("n2")
        planes.adopt()
    suggest(planes, "n2")
    assert not transferee(planes)


def test_a_node_that_stops_chooses_a_replica_that_subscribers_know() -> None:
    planes = subscribed(PATTERN, "n1", "n3")
    add_replica(planes, "n2")
    planes["n1"].leave(planes.instant())
    planes.settle()
    assert transferee(planes) == "n3"
    assert not planes["n1"].leads_any


def test_a_node_that_stops_waits_for_its_subscribers_but_transfers_before_it_exits() -> None:
    planes = subscribed(CHANNEL, "n1")
    add_replica(planes, "n2")
    planes["n1"].leave(planes.instant())
    planes.run(1.0)
    assert not transferee(planes)
    planes.run(_LEAVES_WITHIN_S - 1.5)
    assert transferee(planes) == "n2"


def test_a_node_leaves_although_the_table_has_an_older_row_than_its_replica() -> None:
    planes = subscribed(CHANNEL, "n1", "n2", "n3")
    planes.change()
    planes.adopt()
    planes.fence("n2")
    planes.table = replace(planes.table, partitions=tuple(row._replace(version=1) for row in planes.table.partitions))
    planes.adopt()
    planes["n1"].leave(planes.instant())
    planes.settle()
    assert transferee(planes)
