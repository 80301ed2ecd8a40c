"""Sequence numbers for gap detection are repeated, because a message with them may be lost."""

import pytest

from gimmal.client.pubsub.inbox import Gap
from gimmal.node.pubsub.broadcaster import REPEAT_MAX_S, REPEAT_S
from gimmal.wire import topics
from tests.harness.cluster.channel_wire import Wire, partition_of, table_of
from tests.unit.client.pubsub.test_channels import events_of, fail_over

NEWS, OTHER = b"news", b"new"


@pytest.fixture
def wire() -> Wire:
    """Two nodes; the first leads all partitions."""
    wire = Wire(table_of("a", "b"))
    for partition in range(4):
        wire.node("a").broadcaster.lead(partition, 1)
    return wire


@pytest.mark.parametrize(("kind", "name"), [(topics.CHANNEL, NEWS), (topics.PATTERN, b"n*")])
@pytest.mark.parametrize("silent_s", [0.0, 2 * REPEAT_MAX_S])
def test_a_new_leader_repeats_its_announcement(wire: Wire, kind: bytes, name: bytes, silent_s: float) -> None:
    """The last message of the old leader and the first one of the new leader are lost, and no more is published."""
    _, inbox = wire.listen(name, kind=kind)
    wire.loses = True
    wire.node("a").publish(NEWS, b"1")
    wire.settle()
    wire.disconnect("a")
    fail_over(wire, epoch=2)
    wire.settle()
    wire.wait(silent_s, step_s=0.5)
    wire.loses = False
    wire.wait(REPEAT_MAX_S + 1 if silent_s else REPEAT_S + 0.3, step_s=0.2)
    assert events_of(inbox) == [Gap(name.decode(), None)]


def test_a_reconnected_subscriber_gets_the_sequence_number_repeatedly(wire: Wire) -> None:
    _, inbox = wire.listen(NEWS)
    wire.disconnect("a")
    wire.node("a").publish(NEWS, b"1")
    wire.settle()
    wire.loses = True
    wire.connect("a")
    wire.loses = False
    wire.wait(REPEAT_S + 0.3)
    assert events_of(inbox) == [Gap("news", 1)]


def test_a_restarted_node_repeats_its_sequence_number(wire: Wire) -> None:
    """The restarted node has published nothing, so no later message shows the gap."""
    _, inbox = wire.listen(NEWS)
    wire.disconnect("a")
    wire.node("a").start_again()
    for partition in range(4):
        wire.node("a").broadcaster.lead(partition, 2)
    wire.settle()
    wire.loses = True
    wire.connect("a")
    wire.loses = False
    wire.wait(REPEAT_S + 0.3)
    assert events_of(inbox) == [Gap("news", None)]


def test_a_late_message_of_a_replaced_leader_does_not_hide_losses_of_other_partitions(wire: Wire) -> None:
    """A node was replaced as leader of one partition. It still leads another one, whose message is lost."""
    assert partition_of(NEWS) != partition_of(OTHER)
    _, inbox = wire.listen(b"n*", kind=topics.PATTERN)
    wire.node("b").broadcaster.lead(partition_of(NEWS), 2)
    wire.settle()
    assert events_of(inbox) == [Gap("n*", None)]
    wire.loses = True
    wire.node("a").publish(OTHER, b"lost")
    wire.settle()
    wire.loses = False
    wire.node("a").publish(NEWS, b"late")
    wire.wait(REPEAT_S + 0.3)
    assert events_of(inbox) == [Gap("n*", 1)]
