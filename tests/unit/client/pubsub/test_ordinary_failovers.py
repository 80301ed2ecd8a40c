"""The gateway's subscriptions get no gap for an ordinary failover, but one for each other loss."""

from dataclasses import replace

import pytest

from gimmal.client.pubsub.inbox import Gap, Inbox
from gimmal.client.pubsub.sequence_check import LONG_BREAK_S
from gimmal.wire import topics
from tests.harness.cluster.channel_wire import Wire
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


def test_a_replaced_cluster_is_a_gap(wire: Wire, inbox: Inbox) -> None:
    wire.subscriber.adopt(replace(wire.subscriber.table, cluster=b"d" * 16))
    assert events_of(inbox) == [Gap("news", None)]
