"""The gateway's subscriptions get no gap for an ordinary failover, but one for each other loss."""

from dataclasses import replace

import pytest

from gimmal.client.pubsub.inbox import Gap, Inbox
from gimmal.client.pubsub.sequence_check import LONG_BREAK_S
from gimmal.wire import topics
from gimmal.wire.messages import Publication
from tests.harness.cluster.channel_wire import Wire, partition_of
from tests.unit.client.pubsub.test_channels import NEWS, events_of, fail_over, two_nodes


@pytest.fixture
def wire() -> Wire:
    return two_nodes()


@pytest.fixture(params=[topics.CHANNEL, topics.PATTERN])
def inbox(wire: Wire, request: pytest.FixtureRequest) -> Inbox:
    _, inbox = wire.listen(NEWS, kind=request.param)
    inbox.reports_failovers = False
    return inbox


@pytest.mark.parametrize("epoch", [2, 3])
def test_a_failover_is_no_gap_even_on_a_quiet_channel(wire: Wire, inbox: Inbox, epoch: int) -> None:
    wire.wait(2 * LONG_BREAK_S, step_s=1.0)
    wire.disconnect("a")
    wire.wait(3.0, step_s=1.0)
    fail_over(wire, epoch)
    wire.node("b").publish(NEWS, b"1")
    wire.settle()
    assert events_of(inbox) == [b"1"]


def test_a_failover_after_a_long_break_is_a_gap(wire: Wire, inbox: Inbox) -> None:
    wire.disconnect("a")
    wire.wait(LONG_BREAK_S + 1, step_s=1.0)
    fail_over(wire, 2)
    wire.settle()
    assert events_of(inbox) == [Gap("news", None)]


def test_a_lost_message_of_the_new_leader_is_a_gap(wire: Wire, inbox: Inbox) -> None:
    wire.disconnect("b")
    fail_over(wire, 2)
    wire.node("b").publish(NEWS, b"lost")
    wire.connect("b")
    assert events_of(inbox) == [Gap("news", None)]


def test_a_long_message_does_not_hide_the_loss_before_it(wire: Wire, inbox: Inbox) -> None:
    wire.loses, long = True, bytes(50_000)
    fail_over(wire, 2)
    wire.node("b").publish(NEWS, b"lost")
    wire.settle()
    wire.loses = False
    wire.node("b").publish(NEWS, long)
    wire.settle()
    assert events_of(inbox) == [Gap("news", None), long]


def test_the_messages_of_a_leader_that_was_never_heard_are_a_gap(wire: Wire, inbox: Inbox) -> None:
    partition, (topic,) = partition_of(NEWS), wire.subscriber._checks
    leads, last_sent = ((partition, 3, NEWS, ()),), ((partition, 9, topics.first_series("c"), 500),)
    announcement = Publication(*wire.node("b").header(), topics.first_series("b"), 1, 0, 1, leads, last_sent)
    wire.subscriber.receive("b:3", topic, announcement, wire.now)
    assert events_of(inbox) == [Gap("news", None)]


def test_a_replaced_cluster_is_a_gap(wire: Wire, inbox: Inbox) -> None:
    wire.subscriber.adopt(replace(wire.subscriber.table, cluster=b"d" * 16))
    assert events_of(inbox) == [Gap("news", None)]
