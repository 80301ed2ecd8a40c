"""Memory and work of the broadcaster with many subscriptions."""

import pytest

from gimmal.node.pubsub.backlog import Backlog
from gimmal.node.pubsub.broadcaster import DROP_AFTER_S, Broadcaster
from gimmal.wire import limits, topics


def receiver(name: bytes, kind: bytes = topics.CHANNEL) -> bytes:
    return topics.receiver_of(b"12345678", topics.topic_of(kind, name))


def channels_of(broadcaster: Broadcaster) -> int:
    return sum(map(len, broadcaster._channels.values()))


def test_the_number_of_remembered_channels_without_subscribers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RECEIVERS_MAX", 10)
    broadcaster = Broadcaster()
    for number in range(100):
        name = b"%d" % number
        broadcaster.on_event(b"\1" + receiver(name))
        broadcaster.on_event(b"\0" + receiver(name))
    assert 0 < channels_of(broadcaster) <= 10
    broadcaster.on_event(b"\1" + receiver(b"99"))
    broadcaster.tick(2 * DROP_AFTER_S, is_leased=True)
    assert channels_of(broadcaster) == 1


def test_remembered_patterns_do_not_displace_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PATTERNS_MAX", 10)
    broadcaster = Broadcaster()
    for number in range(100):
        pattern = receiver(b"%d*" % number, topics.PATTERN)
        broadcaster.on_event(b"\1" + pattern)
        assert broadcaster.receivers == 1
        broadcaster.on_event(b"\0" + pattern)


def test_a_repeated_subscription_counts_once() -> None:
    node = Broadcaster()
    receiver = topics.receiver_of(bytes(topics.TOKEN_BYTES), topics.topic_of(topics.CHANNEL, b"news"))
    for change in (b"\1", b"\1", b"\0"):
        node.on_event(change + receiver)
    assert node.receivers == 0


def with_channels(count: int, *, leads: bool) -> Broadcaster:
    node = Broadcaster()
    if leads:
        node.lead(0, epoch=1)
        node.tick(0.0, is_leased=True)
    for number in range(count):
        node.on_event(topics.SUBSCRIBED + receiver(b"%d" % number))
    count_sent(node, 0.0)
    return node


def count_sent(node: Broadcaster, now_s: float) -> int:
    node.tick(now_s, is_leased=True)
    return sum(topic != topics.HEARTBEAT for topic, _ in node.drain(lambda: (b"", 0, 0, 0)))


def test_quiet_channels_repeat_their_numbers_at_a_limited_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.node.pubsub.broadcaster.REPEATS_PER_S", 1)
    node = with_channels(40, leads=True)
    assert 40 < sum(count_sent(node, second) for second in range(120)) <= 120


def test_timers_that_are_due_together_take_several_turns() -> None:
    node = with_channels(300, leads=True)
    counts = [count_sent(node, 2.0) for _ in range(10)]
    assert max(counts) < sum(counts) == 300


def test_a_follower_has_no_timer_for_a_channel() -> None:
    assert not with_channels(3, leads=False)._due


def test_short_messages_fill_the_backlog_within_one_turn_and_leave_it_when_they_are_drained() -> None:
    node, payloads = with_channels(1, leads=True), (bytes(100),)
    node.backlog = Backlog(1_000_000)
    count = 0
    while node.backlog.admits(b"0", payloads) and count < 20_000:
        count += node.publish(0, b"0", payloads)
    assert 10_000 <= count < 11_000
    assert node.backlog.admits(b"quiet", payloads)
    count_sent(node, 0.0)
    assert node.backlog.size_bytes == 0
