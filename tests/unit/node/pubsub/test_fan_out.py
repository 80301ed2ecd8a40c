"""Limits for messages that match many patterns."""

import pytest

from gimmal.node.pubsub.broadcaster import Broadcaster
from gimmal.wire import limits, topics
from gimmal.wire.messages import Publication

PATTERNS = [topics.topic_of(topics.PATTERN, b"*" * length) for length in range(1, 21)]


@pytest.fixture
def node() -> Broadcaster:
    node = Broadcaster()
    node.lead(0, 1)
    for topic in PATTERNS:
        node.on_event(b"\1" + topics.receiver_of(bytes(topics.TOKEN_BYTES), topic))
    return node


def test_patterns_beyond_the_limit_skip_the_number(node: Broadcaster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FAN_OUT_BYTES_MAX", 1_500)
    assert [node.publish(0, b"news", (payload,)) for payload in (b"a", bytes(100), b"c")] == [20, 15, 20]
    numbers: dict[bytes, list[int]] = {topic: [] for topic in PATTERNS}
    for topic, message in node.drain(lambda: (b"", 0, 0, 0)):
        assert isinstance(message, Publication)
        numbers[topic] += range(message.first, message.first + len(message.groups[0][3]))
    assert sorted(numbers.values()) == 15 * [[1, 2, 3]] + 5 * [[1, 3]]


def test_messages_for_many_patterns_use_up_the_turn(node: Broadcaster) -> None:
    for _ in range(1_000):
        node.publish(0, b"news", (b"a",))
    may_publish = node.may_publish
    node.reset_turn_limits()
    assert (may_publish, node.may_publish) == (False, True)
