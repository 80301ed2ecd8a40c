"""The shares of clients in the subscriptions and patterns of a node."""

import pytest

from gimmal.node.net.subscribers import SubscriptionQuota
from gimmal.wire import limits, topics


def receiver(number: int, kind: bytes = topics.PATTERN, token: int = 0) -> bytes:
    return topics.receiver_of(token.to_bytes(topics.TOKEN_BYTES), topics.topic_of(kind, b"%d" % number))


def test_a_connection_has_a_limit_of_different_patterns() -> None:
    shares = SubscriptionQuota()
    assert not any(shares.on_event(b"\1" + receiver(number), 7, "") for number in [*range(100), 0])
    assert shares.add(receiver(100), 7, "") == "this connection has reached 100 patterns"
    assert not shares.add(receiver(1, token=1), 7, "")
    assert not shares.add(receiver(100, topics.CHANNEL), 7, "")
    assert not shares.add(receiver(101), 8, "")
    shares.on_event(b"\0" + receiver(0), -1, "")
    assert not shares.add(receiver(100), 7, "")


@pytest.mark.parametrize(("kind", "most"), [(topics.PATTERN, 500), (topics.CHANNEL, 600)])
def test_more_connections_do_not_raise_the_share(kind: bytes, most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RECEIVERS_MAX", 1_200)
    shares = SubscriptionQuota()
    for _ in range(2):
        assert not any(shares.add(receiver(number, kind), number, "web") for number in range(most))
        assert f"client 'web' has reached {most}" in shares.add(receiver(most, kind), most, "web")
        assert not shares.add(receiver(most, kind), most, "other")
        for number in range(most + 1):
            shares.remove(receiver(number, kind))
        assert not shares._patterns
