"""Limits for messages that match many patterns."""

import pytest

from gimmal.errors import TooLarge
from gimmal.node.pubsub.broadcaster import Broadcaster
from gimmal.wire import limits, topics

PATTERNS = [topics.topic_of(topics.PATTERN, b"*" * length) for length in range(1, 21)]


@pytest.fixture
def node() -> Broadcaster:
    node = Broadcaster()
    node.lead(0, 1)
    for topic in PATTERNS:
        node.on_event(b"\1" + topics.receiver_of(bytes(topics.TOKEN_BYTES), topic))
    node.tick(0.0, is_leased=True)
    node.drain(lambda: (b"", 0, 0, 0))
    return node


def test_a_message_for_too_many_patterns_is_refused_for_all(node: Broadcaster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FAN_OUT_BYTES_MAX", 1_500)
    assert node.publish(0, b"news", (b"a",)) == 20
    with pytest.raises(TooLarge, match="at most 75 bytes"):
        node.publish(0, b"news", (bytes(100),))
    assert node.publish(0, b"news", (b"c",)) == 20
    sent = [(message.first, message.groups[0][3]) for _, message in node.drain(lambda: (b"", 0, 0, 0))]
    assert sent == 20 * [(1, (b"a", b"c"))]


def test_patterns_share_the_parts_of_a_long_message(node: Broadcaster) -> None:
    node.publish(0, b"news", (b"ab" * limits.PUBLICATION_BYTES_MAX,))
    sent = node.drain(lambda: (b"", 0, 0, 0))
    assert len(sent) == 40
    assert len({id(message.groups[0][3][0]) for _, message in sent}) == 2


def test_messages_for_many_patterns_use_up_the_turn(node: Broadcaster) -> None:
    for _ in range(1_000):
        node.publish(0, b"news", (b"a",))
    may_publish = node.may_publish
    node.reset_turn_limits()
    assert (may_publish, node.may_publish) == (False, True)
