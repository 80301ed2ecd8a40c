"""A node's clients: flow-control tokens are random, unread replies are limited, silent clients are removed."""

import random

import pytest

from gimmal.node.clients import Clients, ClientState, PeerMemory
from gimmal.types import Instant
from gimmal.wire import limits

PEER = b"peer"


def at(seconds: float) -> Instant:
    return Instant(seconds, int(seconds * 1000))


def overloaded(client: ClientState) -> bool:
    """Read the property again; mypy assumes that it is constant."""
    return client.is_overloaded


@pytest.fixture
def clients() -> Clients:
    return Clients(random.Random(1))


def test_a_single_reply_may_exceed_the_limit(clients: Clients) -> None:
    client = clients.seen(PEER, at(0))
    clients.on_reply(PEER, limits.UNREAD_REPLY_BYTES_MAX)
    assert not overloaded(client)
    clients.on_reply(PEER, 1)
    assert overloaded(client)


def test_a_flow_token_confirms_everything_up_to_it(clients: Clients) -> None:
    client = clients.seen(PEER, at(0))
    flow_tokens = [clients.on_reply(PEER, limits.UNREAD_REPLY_BYTES_MAX // 2) for _ in range(4)]
    assert overloaded(client)
    client.on_flow_token(flow_tokens[0])
    assert overloaded(client), "one and a half times the limit is unread"
    client.on_flow_token(flow_tokens[2])
    assert not overloaded(client)
    assert list(client.sent_bytes_by_flow_token) == flow_tokens[3:]
    client.on_flow_token(flow_tokens[0])
    assert client.sent_bytes - client.read_bytes == limits.UNREAD_REPLY_BYTES_MAX // 2, (
        "an older flow-control token changes nothing"
    )


def test_an_unknown_flow_token_is_ignored(clients: Clients) -> None:
    client = clients.seen(PEER, at(0))
    theirs = clients.seen(b"another", at(0))
    flow_token = clients.on_reply(PEER, limits.UNREAD_REPLY_BYTES_MAX + 1)
    stolen = clients.on_reply(b"another", 5)
    for guess in (0, 1, flow_token + 2, flow_token ^ 4, stolen, 2**48 - 1):
        client.on_flow_token(guess)
        assert overloaded(client)
    theirs.on_flow_token(stolen)
    client.on_flow_token(flow_token)
    assert not overloaded(client)


def test_flow_tokens_have_many_bits_and_are_never_zero(clients: Clients) -> None:
    clients.seen(PEER, at(0))
    flow_tokens = [clients.on_reply(PEER, 1) for _ in range(1_000)]
    assert len(set(flow_tokens)) == 1_000
    assert 0 not in flow_tokens
    assert all(flow_token < 2**48 for flow_token in flow_tokens)
    assert sum(flow_token > 2**44 for flow_token in flow_tokens) > 850


@pytest.mark.slow
def test_the_number_of_unread_replies_is_bounded(clients: Clients) -> None:
    client = clients.seen(PEER, at(0))
    for _ in range(limits.UNREAD_REPLIES_MAX - 1):
        clients.on_reply(PEER, 0)
    assert not overloaded(client)
    flow_tokens = [clients.on_reply(PEER, 0) for _ in range(10_000)]
    assert overloaded(client)
    assert len(client.sent_bytes_by_flow_token) == limits.UNREAD_REPLIES_MAX, "refusals are replies too"
    client.on_flow_token(flow_tokens[0])
    assert overloaded(client)
    client.on_flow_token(flow_tokens[-1])
    assert not overloaded(client)
    assert client.sent_bytes_by_flow_token == {}


def test_a_reply_without_a_client_has_no_flow_token(clients: Clients) -> None:
    assert clients.on_reply(b"unheard of", 5) == 0


def test_only_silent_clients_are_removed(clients: Clients) -> None:
    silent, busy = clients.seen(PEER, at(0)), clients.seen(b"busy", at(0))
    clients.on_reply(PEER, limits.UNREAD_REPLY_BYTES_MAX + 1)
    clients.tick(at(0))
    for second in range(10, 2 * int(limits.TIMEOUT_MAX_S), 10):
        clients.seen(b"busy", at(second))
        clients.tick(at(second))
    assert clients.on_reply(PEER, 0) != 0, "clients stay for the longest timeout"
    clients.tick(at(2 * limits.TIMEOUT_MAX_S + 10))
    assert clients.on_reply(PEER, 0) == 0
    fresh = clients.seen(PEER, at(131))
    assert fresh is not silent
    assert not overloaded(fresh)
    assert clients.seen(b"busy", at(131)) is busy


def test_a_new_client_has_no_unread_replies() -> None:
    assert not overloaded(ClientState(0, PEER, PeerMemory().unread))
