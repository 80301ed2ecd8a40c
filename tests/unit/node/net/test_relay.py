"""Subscriptions through the client socket, with clients that do not follow the protocol."""

from types import SimpleNamespace
from typing import Any

import pytest

from gimmal.errors import RemoteProtocolError
from gimmal.node.net import relay
from gimmal.node.net.sockets import OpenConnections
from gimmal.security.access import Patterns, Principal
from gimmal.wire import limits, topics
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import Relayed, Subscribe

WEB = Principal("web", patterns={"subscribe": Patterns.parse(["news*"])})
NEWS = topics.topic_of(topics.CHANNEL, b"news")


def receiver(number: int, topic: bytes = NEWS) -> bytes:
    return topics.receiver_of(number.to_bytes(topics.TOKEN_BYTES), topic)


class Node:
    """A relay, with this object as its socket, its core and its access file."""

    name = "n1"

    def __init__(self) -> None:
        self.connections = OpenConnections()
        self.connections.descriptor_by_peer = {b"a": 1, b"b": 2}
        self.events: list[bytes] = []
        self.data = SimpleNamespace(header=lambda: (b"", 0, 0, 0), on_subscription=self.events.append)
        self.sent: list[tuple[bytes, bytes]] = []
        self.ended: list[int] = []
        self.is_full = False
        fake: Any = self
        self.relay = relay.Relay(fake, fake, self.ended.append, lambda: None)

    def send(self, peer: bytes, frame: bytes) -> bool:
        message = decode(bytes(frame))
        if isinstance(message, Relayed):
            self.sent.append((peer, message.topic))
        return not self.is_full

    def subscribe(self, peer: bytes, *receivers: bytes, change: bytes = b"\1") -> None:
        self.relay.receive(peer, Subscribe(b"", 0, 0, 0, tuple(change + one for one in receivers)), "key", WEB)

    def grant(self, client: Principal | None) -> None:
        access: Any = SimpleNamespace(client_of=lambda key: client)
        self.relay.update(access)


def test_a_refused_receiver_gets_only_the_refusal() -> None:
    node, secret = Node(), topics.topic_of(topics.CHANNEL, b"secret")
    node.subscribe(b"a", receiver(1, secret))
    node.relay.publish(secret, b"x")
    node.relay.turn()
    assert (node.sent, node.events) == ([(b"a", receiver(1, secret))], [])


@pytest.mark.parametrize("client", [None, Principal("web")])
def test_waiting_frames_are_not_sent_after_a_withdrawal(client: Principal | None) -> None:
    node = Node()
    node.subscribe(b"a", receiver(1))
    node.relay.turn()
    node.relay.publish(NEWS, b"x")
    node.grant(client)
    node.relay.turn()
    assert (b"a", NEWS) not in node.sent
    assert node.events == [b"\1" + receiver(1), b"\0" + receiver(1)]


def test_a_connection_ends_if_it_misses_a_refusal() -> None:
    node = Node()
    node.subscribe(b"a", receiver(1))
    node.is_full = True
    node.grant(Principal("web"))
    assert node.ended == [1]


def test_the_end_of_a_replaced_connection_keeps_the_receiver() -> None:
    node = Node()
    for peer in (b"a", b"b"):
        node.subscribe(peer, receiver(1))
        node.relay.turn()
    node.relay.on_connection_ended(b"a")
    node.relay.publish(NEWS, b"x")
    node.relay.turn()
    assert (node.sent, set(node.events)) == ([(b"b", NEWS)], {b"\1" + receiver(1)})


def test_ended_subscriptions_and_connections_leave_nothing() -> None:
    node = Node()
    node.subscribe(b"ended", receiver(1))
    for change in (b"\1", b"\1", b"\0", b"\0"):
        node.subscribe(b"a", receiver(2), change=change)
    assert not node.relay._changed
    assert not node.relay._routes


def test_subscriptions_are_limited_for_a_connection_and_in_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RELAYED_RECEIVERS_MAX", 2)
    monkeypatch.setattr(limits, "RECEIVERS_MAX", 3)
    node = Node()
    node.subscribe(b"a", *map(receiver, range(3)))
    node.subscribe(b"b", *map(receiver, range(2)))
    assert node.sent == [(b"a", receiver(2)), (b"b", receiver(1))]


def test_a_turn_adds_few_costly_patterns() -> None:
    node = Node()
    node.subscribe(b"a", *(receiver(number, topics.topic_of(topics.PATTERN, b"news*" * 50)) for number in range(20)))
    node.relay.turn()
    assert len(node.events) == 2


def test_frames_wait_for_later_turns_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "SENDS_PER_TURN", 2)
    monkeypatch.setattr(limits, "RELAYED_BYTES_MAX", 30_000)
    node = Node()
    node.subscribe(b"a", receiver(1), receiver(2))
    for _ in range(10):
        node.relay.publish(NEWS, bytes(10_000))
    for count in (2, 3, 3):
        node.relay.turn()
        assert len(node.sent) == count


@pytest.mark.parametrize("event", [b"", b"\1", b"\1" + NEWS, b"\2" + receiver(1), b"\1" + receiver(1)[:-1]])
def test_only_events_of_receivers_are_well_formed(event: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(encode(Subscribe(b"", 0, 0, 0, (event,))))
