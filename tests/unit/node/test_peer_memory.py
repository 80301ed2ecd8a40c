"""The memory that clients use on a node has a limit for each client and for all, and an allowance for small clients."""

import sys
from collections import OrderedDict

import pytest

from gimmal.node.clients import PeerMemory, Usage
from gimmal.store import keys as kv
from gimmal.store.queues import commands as queue_commands
from gimmal.store.sessions import OPEN_SESSION, ReplyCache, reply_cache_of
from gimmal.wire import limits
from gimmal.wire.messages import Refusal, Reply, Request
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.data_planes import CLUSTER, START, execute, home, new_core


def test_a_client_has_a_limit_and_an_allowance_when_all_use_too_much() -> None:
    usage = Usage(client_bytes_max=100, total_bytes_max=250, allowance_bytes=10)
    usage.add(b"a", 100)
    assert not usage.is_exceeded_by(b"a")
    usage.add(b"a", 1)
    assert usage.is_exceeded_by(b"a")
    assert not usage.is_exceeded_by(b"b")
    usage.add(b"b", 10)
    usage.add(b"c", 100)
    usage.add(b"d", 100)
    assert [usage.is_exceeded_by(peer) for peer in (b"a", b"b", b"c", b"new")] == [True, False, True, False]
    usage.add(b"b", 1)
    assert usage.is_exceeded_by(b"b")
    for peer, size_bytes in ((b"a", 101), (b"b", 11), (b"c", 100), (b"d", 100)):
        usage.subtract(peer, size_bytes)
    assert usage.size_bytes == 0
    assert not usage._by_peer, "clients that use nothing take no memory"


@pytest.mark.slow
def test_one_client_cannot_use_up_all_waiting_consume_requests() -> None:
    core = new_core()
    execute(core, (queue_commands.DECLARE, b"q", given_of()))
    partition = home((kv.GET, b"q"))

    def consume(peer: bytes, count: int) -> int:
        """Send consume requests that wait; return how many were refused."""
        start = queue_commands.CONSUME, b"q", b"default", (peer * 16, b"w")
        operations = tuple(
            (number, partition, 0, 0, 0, (*start, number, (1, 60_000, 0, 0))) for number in range(1, count + 1)
        )
        core.receive(peer, Request(CLUSTER, 0, 0, 0, 0, 60_000, operations), START)
        replies = [reply for _, reply in core.drain() if isinstance(reply, Reply)]
        refusals = [refusal for reply in replies for _, refusal, _ in reply.refusals]
        assert set(refusals) <= {Refusal.OVERLOADED}
        return len(refusals)

    most = limits.CONSUMES_BYTES_MAX // 1_024 + 1
    assert consume(b"a", 2 * most) == most
    assert core.status()["consume_bytes"] == most * 1_024
    assert consume(b"b", 100) == 0
    core.adopt(None, 0, START)
    assert core.status()["consume_bytes"] == 0
    assert PeerMemory().status().keys() <= core.status().keys()


@pytest.mark.source_only
def test_opening_a_session_does_not_read_the_others() -> None:
    class Counting(OrderedDict[int, ReplyCache]):
        lookups = 0

        def __contains__(self, session: object) -> bool:
            self.lookups += 1
            return super().__contains__(session)

    core = new_core()
    reply_caches = core.serving.served[0].engine.sessions.write_sessions = Counting()
    for number in range(200):
        execute(core, (OPEN_SESSION,), peer=b"%d" % number)
    assert len(reply_caches) == 200
    assert reply_caches.lookups <= 2 * 200


def test_a_long_reply_takes_as_much_memory_as_is_counted() -> None:
    reply_cache = reply_cache_of(0, 1, 0, {1: tuple(range(10**12, 10**12 + 1_000)), 2: (1, 2), 3: "text"})
    assert sum(map(sys.getsizeof, reply_cache.replies.values())) < 9 * 1_000 + 300
    assert reply_cache.copy().replies == reply_cache.replies
    assert reply_cache.live_replies() == {1: tuple(range(10**12, 10**12 + 1_000)), 2: (1, 2), 3: "text"}
