"""Results are collected per client and sent as one reply; a result that is too long is refused."""

import random

from gimmal.node.clients import RESULT_BYTES, Clients, Replies, size_of
from gimmal.types import Instant
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Refusal, Reply

HEADER = (bytes(16), 3, 0, 7)


def replies_to(*peers: bytes) -> Replies:
    clients = Clients(random.Random(1))
    for peer in peers:
        clients.seen(peer, Instant(0.0, 0))
    return Replies(clients, lambda: HEADER)


def test_each_client_gets_one_reply_with_all_its_results() -> None:
    replies = replies_to(b"a", b"b")
    replies.add(b"a", 1, True)
    replies.add(b"b", 1, b"value")
    replies.refuse(b"a", 2, Refusal.MOVED, "not here")
    replies.add(b"a", 3, None)
    (to_a, a), (to_b, b) = replies.drain()
    assert (to_a, a.numbers, a.results, a.refusals) == (b"a", (1, 3), (True, None), ((2, 1, "not here"),))
    assert (to_b, b.numbers, b.results, b.refusals) == (b"b", (1,), (b"value",), ())
    assert (a.cluster, a.source, a.destination, a.table_version) == HEADER
    assert type(a.refusals[0][1]) is int
    assert replies.drain() == []


def test_a_client_without_results_gets_no_reply() -> None:
    replies = replies_to(b"a")
    replies.to(b"a")
    assert replies.drain() == []


def test_results_can_be_added_directly() -> None:
    replies = replies_to(b"a")
    answers = replies.to(b"a")
    answers.numbers.append(5)
    answers.results.append(None)
    answers.size_bytes += RESULT_BYTES
    ((_, reply),) = replies.drain()
    assert reply.numbers == (5,)


def test_long_results_are_sent_before_the_frame_exceeds_its_limit() -> None:
    replies = replies_to(b"a")
    for number in range(10):
        replies.add(b"a", number, bytes(limits.PLAIN_FRAME_BYTES_MAX // 3))
    sent = replies.drain()
    assert [reply.numbers for _, reply in sent] == [(0, 1, 2), (3, 4, 5), (6, 7, 8), (9,)]
    assert len({reply.flow_token for _, reply in sent}) == 4


def test_a_result_that_exceeds_the_message_size_is_refused() -> None:
    replies = replies_to(b"a")
    replies.add(b"a", 1, bytes(limits.REPLY_BYTES_MAX + 1))
    replies.add(b"a", 2, (bytes(limits.REPLY_BYTES_MAX // 2),) * 2)
    replies.add(b"a", 3, b"short")
    ((_, reply),) = replies.drain()
    assert isinstance(reply, Reply)
    assert [(number, refusal) for number, refusal, _ in reply.refusals] == [(1, 6), (2, 6)]
    assert reply.numbers == (3,)


def test_the_size_of_a_result_includes_its_parts() -> None:
    assert size_of(()) == 0
    assert size_of((None, 5, b"four", (b"four", (b"",)))) == 1 + 9 + 9 + (3 + 9 + (3 + 5))


def test_the_size_of_a_result_covers_its_numbers() -> None:
    """A versioned read of missing keys has nothing else. A client that reads no replies must still reach its limit."""
    result = ((0, 2**62),) * 1_000, 0, (None,) * 1_000
    assert size_of(result) >= len(pack_tree(result))
