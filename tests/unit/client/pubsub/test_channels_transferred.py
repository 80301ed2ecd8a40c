"""Leadership transfers cause a gap only if messages are missing."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from gimmal.client.pubsub import sequence_check
from gimmal.client.pubsub.inbox import PENDING_BYTES_MAX, Gap, Inbox
from gimmal.client.pubsub.subscriber import LATE_S
from gimmal.wire import topics
from gimmal.wire.messages import Message
from tests.harness.cluster.channel_wire import Wire, partition_of, table_of
from tests.unit.client.pubsub.test_channels import events_of

NEWS = b"news"
PARTITION = partition_of(NEWS)
KINDS = pytest.mark.parametrize(("kind", "name"), [(topics.CHANNEL, NEWS), (topics.PATTERN, b"n*")])


@pytest.fixture
def wire() -> Wire:
    """Two nodes; the first leads all partitions."""
    wire = Wire(table_of("a", "b"))
    for partition in range(4):
        wire.node("a").broadcaster.lead(partition, 1)
    return wire


def transfer(wire: Wire, source: str = "a", target: str = "b", epoch: int = 2, partition: int = PARTITION) -> None:
    """Transfer the leadership of a partition, by default the channel's."""
    last_sent = wire.node(source).broadcaster.last_sent(partition, version=epoch)
    last_sent.source = wire.node(source).incarnation
    wire.node(source).broadcaster.stop_leading(partition)
    wire.node(target).broadcaster.on_last_sent(last_sent)
    wire.node(target).broadcaster.lead(partition, epoch, version=epoch + 1)


def delay(wire: Wire, name: str) -> list[tuple[bytes, Message]]:
    """Return what a node sends now. The caller delivers it later."""
    return wire.node(name).turn(wire.now)


def deliver(wire: Wire, name: str, delayed: list[tuple[bytes, Message]]) -> None:
    address = next(address for address in wire.nodes if address.startswith(f"{name}:"))
    for topic, message in delayed:
        wire.subscriber.receive(address, topic, message, wire.now)


@KINDS
def test_messages_of_the_new_leader_wait_for_those_of_the_previous_one(wire: Wire, kind: bytes, name: bytes) -> None:
    _, inbox = wire.listen(name, kind=kind)
    wire.node("a").publish(NEWS, b"1")
    in_flight = delay(wire, "a")
    transfer(wire)
    wire.settle()
    wire.node("b").publish(NEWS, b"2")
    wire.settle()
    assert events_of(inbox) == []
    deliver(wire, "a", in_flight)
    assert events_of(inbox) == [b"1", b"2"]
    wire.node("b").publish(NEWS, b"3")
    wire.settle()
    assert events_of(inbox) == [b"3"]


@KINDS
def test_messages_of_the_new_leader_do_not_wait_for_lost_ones(wire: Wire, kind: bytes, name: bytes) -> None:
    _, inbox = wire.listen(name, kind=kind)
    wire.node("a").publish(NEWS, b"1")
    delay(wire, "a")
    transfer(wire)
    wire.node("b").publish(NEWS, b"2")
    wire.settle()
    assert events_of(inbox) == []
    wire.wait(LATE_S + 1.0)
    assert events_of(inbox) == [Gap(name.decode(), 1), b"2"]


@pytest.mark.slow
def test_the_new_leader_is_read_slowly_and_within_a_limit_while_the_previous_one_sends(wire: Wire) -> None:
    inbox, payload = Inbox("news", None, "drop_oldest"), bytes(100_000)
    wire.subscriber.listen(topics.topic_of(topics.CHANNEL, NEWS), inbox, wire.now)
    wire.settle()
    backlog = []
    for _ in range(60):
        wire.node("a").publish(NEWS, *[payload] * 10)
        backlog.append(delay(wire, "a"))
    transfer(wire)
    wire.node("a").broadcaster.tick = lambda *_, **__: None  # its repetitions would overtake the backlog
    new, counts = wire.subscriber.links["b:3"], []
    for in_flight in backlog:
        wire.wait(0.5, step_s=0.5)
        counts.append(0)
        while not wire.subscriber.is_ahead(new, wire.now):
            wire.node("b").publish(NEWS, payload)
            wire.settle()
            counts[-1] += 1
        new.heard_at = wire.now  # as the receiver does during a pause
        deliver(wire, "a", in_flight)
        inbox.stretch()
    rates = [count * len(payload) / 0.5 for count in counts]
    assert all(2e6 < rate < 10e6 for rate in rates[1:25])  # a node takes a slower reader for stopped
    assert not any(rates[-20:])
    assert not inbox.is_half_full  # or the client would pause until the application has caught up
    assert events_of(inbox) == [payload] * (600 + sum(counts))


@KINDS
def test_a_leader_that_publishes_in_its_first_turn_announces_itself_before(
    wire: Wire, kind: bytes, name: bytes
) -> None:
    _, inbox = wire.listen(name, kind=kind)
    wire.node("a").publish(NEWS, b"1")
    wire.settle()
    transfer(wire)
    wire.node("b").publish(NEWS, b"2")
    deliver(wire, "b", wire.node("b").broadcaster.drain(wire.node("b").header))
    assert events_of(inbox) == [b"1", b"2"]


@pytest.mark.parametrize("missed", [0, 2])
def test_a_client_that_subscribes_at_the_new_leader_late_gets_an_exact_gap(missed: int) -> None:
    both = table_of("a", "b")
    rows = tuple(row._replace(replicas=("a",)) for row in both.partitions)
    wire = Wire(replace(both, partitions=rows))
    wire.node("a").broadcaster.lead(PARTITION, 1)
    _, inbox = wire.listen(NEWS)
    wire.node("a").publish(NEWS, b"1")
    wire.settle()
    transfer(wire)
    wire.settle()
    for _ in range(missed):
        wire.node("b").publish(NEWS, b"missed")
        wire.settle()
    wire.subscriber.adopt(replace(both, version=2))
    wire.settle()
    wire.node("b").publish(NEWS, b"2")
    wire.settle()
    assert events_of(inbox) == [b"1", *[Gap("news", missed)][: missed // 2], b"2"]


def test_messages_of_a_removed_replica_are_received_late(wire: Wire) -> None:
    _, inbox = wire.listen(NEWS)
    wire.node("a").publish(NEWS, b"1")
    in_flight = delay(wire, "a")
    transfer(wire)
    table = table_of("a", "b", version=2)
    wire.subscriber.adopt(replace(table, partitions=tuple(row._replace(replicas=("b",)) for row in table.partitions)))
    wire.settle()
    deliver(wire, "a", in_flight)
    assert events_of(inbox) == [b"1"]
    wire.wait(LATE_S + 1.0)
    assert set(wire.wanted) == {"b:3"}


def test_an_earlier_removal_does_not_shorten_the_wait_for_messages_of_a_removed_replica() -> None:
    table = table_of("a", "b", "c")
    wire = Wire(table)
    wire.node("a").broadcaster.lead(PARTITION, 1)
    _, inbox = wire.listen(NEWS)

    def keep(*names: str) -> None:
        rows = tuple(row._replace(replicas=names) for row in table.partitions)
        wire.subscriber.adopt(replace(table, partitions=rows))

    keep("a", "b")
    wire.wait(LATE_S - 0.1)
    wire.node("a").publish(NEWS, b"1")
    in_flight = delay(wire, "a")
    transfer(wire)
    keep("b")
    wire.wait(LATE_S - 0.5)
    deliver(wire, "a", in_flight)
    assert events_of(inbox) == [b"1"]


@KINDS
def test_the_client_waits_for_as_long_as_the_previous_leader_sends(wire: Wire, kind: bytes, name: bytes) -> None:
    _, inbox = wire.listen(name, kind=kind)
    backlog = []
    for _ in range(10):
        wire.node("a").publish(NEWS, b"old")
        backlog.append(delay(wire, "a"))
    transfer(wire)
    for _ in range(50):
        wire.node("b").publish(NEWS, b"new")
        wire.settle()
    old, new = wire.subscriber.links["a:3"], wire.subscriber.links["b:3"]
    wire.node("a").broadcaster.tick = lambda *_, **__: None  # its repetitions would overtake the backlog
    for in_flight in backlog:
        assert (wire.subscriber.is_awaited(old), wire.subscriber.is_awaited(new)) == (True, False)
        assert not wire.subscriber.is_ahead(old, wire.now)
        wire.wait(0.4)
        deliver(wire, "a", in_flight)
    assert events_of(inbox) == [b"old"] * 10 + [b"new"] * 50
    assert not wire.subscriber.is_awaited(old)
    assert not wire.subscriber.is_ahead(new, wire.now)


def test_a_subscription_that_nobody_reads_does_not_grow_by_a_transfer(wire: Wire) -> None:
    inbox, flood = Inbox("news", None, "drop_oldest"), (bytes(PENDING_BYTES_MAX // 64),) * 200
    wire.subscriber.listen(topics.topic_of(topics.CHANNEL, NEWS), inbox, wire.now)
    wire.settle()
    inbox.put(NEWS, flood)
    wire.node("a").publish(NEWS, b"1")
    in_flight = delay(wire, "a")
    transfer(wire)
    wire.settle()
    deliver(wire, "a", in_flight)
    inbox.put(NEWS, flood)
    assert len(events_of(inbox)) == 1 + 64
    inbox.put(NEWS, flood[:33])
    inbox.stretch()
    assert not inbox.is_half_full  # it was read again


def test_the_work_for_waiting_messages_of_a_pattern_does_not_grow_with_the_partitions_that_move(wire: Wire) -> None:
    _, inbox = wire.listen(b"n*", kind=topics.PATTERN)
    backlog = []
    for partition in range(4):
        wire.node("a").broadcaster.publish(partition, NEWS, (b"old",))
        backlog += delay(wire, "a")
        transfer(wire, partition=partition)
        wire.settle()
    for _ in range(50):
        wire.node("b").publish(NEWS, b"new")
        wire.settle()
    with patch.object(sequence_check, "size_of", wraps=sequence_check.size_of) as size_of:
        deliver(wire, "a", backlog)
    assert size_of.call_count < 2 * 50
    assert events_of(inbox) == [b"old"] * 4 + [b"new"] * 50


@KINDS
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_second_transfer_waits_for_the_backlog_of_the_first(kind: bytes, name: bytes, is_lost: bool) -> None:
    wire = Wire(table_of("a", "b", "c"))
    for partition in range(4):
        wire.node("a").broadcaster.lead(partition, 1)
    _, inbox = wire.listen(name, kind=kind)
    wire.node("a").publish(NEWS, b"1")
    in_flight = delay(wire, "a")
    for source, target, epoch in (("a", "b", 2), ("b", "c", 3)):
        transfer(wire, source, target, epoch)
        wire.node(target).publish(NEWS, b"%d" % epoch)
        wire.settle()
    assert events_of(inbox) == []
    if is_lost:
        wire.wait(LATE_S + 1.0)
    else:
        deliver(wire, "a", in_flight)
    assert events_of(inbox) == [Gap(name.decode(), 1) if is_lost else b"1", b"2", b"3"]


def test_a_client_stays_at_a_removed_leader_whose_messages_still_wait_for_the_one_before() -> None:
    table = table_of("a", "b", "c")
    wire = Wire(table)
    wire.node("a").broadcaster.lead(PARTITION, 1)
    _, inbox = wire.listen(NEWS)
    backlog = []
    for _ in range(10):
        wire.node("a").publish(NEWS, b"1")
        backlog.append(delay(wire, "a"))
    transfer(wire)
    wire.settle()
    wire.node("b").publish(NEWS, b"2")
    unread = delay(wire, "b")
    transfer(wire, "b", "c", 3)
    wire.node("c").publish(NEWS, b"3")
    for name in ("a", "b"):
        wire.node(name).broadcaster.tick = lambda *_, **__: None  # repetitions would overtake the backlog
    wire.subscriber.adopt(replace(table, partitions=tuple(row._replace(replicas=("c",)) for row in table.partitions)))
    for in_flight in backlog:
        wire.wait(0.4)
        deliver(wire, "a", in_flight)
    deliver(wire, "b", unread)
    assert events_of(inbox) == [b"1"] * 10 + [b"2", b"3"]
    wire.wait(LATE_S + 1.0)
    assert set(wire.wanted) == {"c:3"}


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_last_message_of_a_channel_is_awaited_behind_the_backlog_of_another(wire: Wire, is_lost: bool) -> None:
    other = next(name for name in (b"a", b"b", b"c") if partition_of(name) != PARTITION)
    _, inbox = wire.listen(NEWS)
    wire.listen(other)
    old, table = wire.node("a"), table_of("a", "b", version=2)
    rows = [row._replace(replicas=("b",)) if index == PARTITION else row for index, row in enumerate(table.partitions)]
    backlog = []
    for _ in range(10):
        old.publish(other, b"busy")
        backlog.append(delay(wire, "a"))
    old.publish(NEWS, b"1")
    last = delay(wire, "a")
    transfer(wire)
    old.table = wire.node("b").table = replace(table, partitions=tuple(rows))
    old.broadcaster.tick = lambda *_, **__: None  # its repetitions would overtake the backlog
    wire.subscriber.adopt(old.table)
    wire.node("b").publish(NEWS, b"2")
    wire.settle()
    for in_flight in backlog:
        wire.wait(0.4)
        deliver(wire, "a", in_flight)
    wire.wait(4.0, step_s=4.0)  # the process was suspended
    assert events_of(inbox) == []
    assert len(wire.subscriber.links["a:3"].receivers) == 2
    deliver(wire, "a", [] if is_lost else last)
    for _ in range(10):
        old.publish(other, b"later")
        wire.wait(0.4)
    assert events_of(inbox) == [Gap("news", 1) if is_lost else b"1", b"2"]
    assert len(wire.subscriber.links["a:3"].receivers) == 1
