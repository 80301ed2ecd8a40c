"""How a client uses the sequence numbers and epochs of one topic."""

from gimmal.client.pubsub.inbox import Gap, Inbox
from gimmal.client.pubsub.sequence_check import SequenceCheck
from gimmal.wire import topics
from gimmal.wire.messages import Group, Publication
from tests.harness.cluster.channel_wire import Wire, partition_of, table_of
from tests.harness.cluster.data_planes import new_core


def publication(first: int, *groups: Group, source: int = 1) -> Publication:
    return Publication(b"c" * 16, source, 0, 1, 1, first, 0, 1, groups, ())


def test_a_gap_of_a_pattern_is_reported_even_if_a_replaced_leader_sends_next() -> None:
    """The old leader of one partition may still lead the other, which may have sent the lost message."""
    check, inbox = SequenceCheck(), Inbox("*", 10, "drop_oldest")
    check.inboxes[inbox] = None
    check.receive(1, publication(1, (0, 1, b"", ()), (1, 1, b"", ())), 0.0)
    check.receive(2, publication(1, (0, 2, b"", ()), source=2), 0.0)  # it leads partition 0 now
    assert inbox.take() == Gap("*", None)
    check.receive(1, publication(1, (0, 1, b"x", (b"late",))), 0.0)
    assert inbox.take() is None
    check.receive(1, publication(3, (0, 1, b"x", (b"late",))), 0.0)
    assert inbox.take() == Gap("*", 1)


def test_a_node_that_returns_causes_no_gap_if_it_had_transferred_its_leaderships() -> None:
    check, inbox = SequenceCheck(), Inbox("*", 10, "drop_oldest")
    check.inboxes[inbox] = None
    check.receive(1, publication(1, (0, 1, b"", ())), 0.0)
    transferred = publication(1, (0, 2, b"", ()), source=2)
    transferred.last_sent = ((0, 1, 1, 0),)
    check.receive(2, transferred, 0.0)
    check.receive(1, publication(1, source=3), 0.0)  # it was restarted
    assert inbox.take() is None
    check.receive(2, publication(1, (0, 2, b"", ()), source=4), 0.0)  # the leader has lost its state
    assert inbox.take() == Gap("*", None)


def test_a_message_for_an_earlier_subscription_is_ignored() -> None:
    wire = Wire(table_of("a"))
    node = wire.node("a")
    node.broadcaster.lead(partition_of(b"news"), 1)
    listener, _ = wire.listen(b"news")
    node.publish(b"news", b"1")
    pending = node.turn(wire.now)
    wire.subscriber.end(listener)
    inbox = Inbox("news", 10, "drop_oldest")
    wire.subscriber.listen(topics.topic_of(topics.CHANNEL, b"news"), inbox, wire.now)
    for topic, message in pending:
        wire.subscriber.receive("a:3", topic, message, wire.now)
    node.publish(b"news", b"2")
    node.turn(wire.now)
    wire.settle()
    assert inbox.take() is None


def test_the_messages_of_a_node_count_once_whichever_connections_lead_to_it() -> None:
    wire = Wire(table_of("a", "b"))
    node = wire.node("a")
    node.broadcaster = new_core(table=node.table, name="a").broadcaster
    node.broadcaster.lead(partition_of(b"news"), 1)
    _, inbox = wire.listen(b"news")
    for payload, addresses in ((b"twice", ["a:3", "b:3"]), (b"lost", []), (b"elsewhere", ["b:3"])):
        node.publish(b"news", payload)
        for topic, message in node.turn(wire.now):
            for address in addresses:
                wire.subscriber.receive(address, topic, message, wire.now)
    assert list(iter(inbox.take, None)) == [("news", b"twice"), Gap("news", 1), ("news", b"elsewhere")]
