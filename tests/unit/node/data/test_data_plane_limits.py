"""Limits for all clients of a node together: scans of a turn and unread replies."""

import random
from typing import Any

import pytest

from gimmal.node.clients import Clients
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.store import key_scans, keys as kv
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.peek import PEEK
from gimmal.store.sessions import OPEN_SESSION
from gimmal.timing import pace
from gimmal.types import Command, Instant
from gimmal.wire import limits
from gimmal.wire.messages import ErrorCode, ErrorReply, FetchStatus, FetchTable, Refusal, Reply, TableRows
from tests.harness.cluster.data_planes import (
    CLUSTER,
    START,
    execute,
    get,
    home,
    incr,
    later,
    new_core,
    reply_to,
    request,
    set_,
    status_of,
)


@pytest.fixture
def core() -> DataPlane:
    return new_core()


def test_requests_of_another_cluster_are_refused(core: DataPlane) -> None:
    assert execute(core, incr(b"k"), get(b"k"), cluster=bytes(16)) == [Refusal.WRONG_CLUSTER] * 2
    problem = reply_to(core, FetchStatus(bytes(16), 0, 0, 0))
    assert isinstance(problem, ErrorReply)
    assert problem.fault == ErrorCode.WRONG_CLUSTER
    assert CLUSTER.hex() in problem.text
    assert status_of(core)["protocol_errors"] == 2
    table = reply_to(core, FetchTable(bytes(16), 0, 0, 9))
    assert isinstance(table, TableRows)
    assert table.table is not None, "the client may have to continue here"
    assert execute(core, get(b"k")) == [None]


def test_wrong_clusters_and_unexpected_kinds_are_logged_too(core: DataPlane) -> None:
    reply_to(core, FetchStatus(bytes(16), 0, 0, 0))
    core.receive(b"other", TableRows(CLUSTER, 0, 0, 0, None), START)
    peers = [text.removeprefix("malformed message from client ").split(":")[0] for _, text in core.log_lines()]
    assert peers == [b"peer".hex(), b"other".hex()]


@pytest.mark.parametrize("code", [key_scans.SCAN, key_scans.COUNT, kv.DELETE_PREFIX])
def test_scans_of_one_turn_have_a_budget(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    monkeypatch.setattr(limits, "SCAN_TURN_MAX", 2_000)
    core = new_core()
    execute(core, *(set_(b"{t}%d" % number) for number in range(500)))
    monkeypatch.setattr(pace, "STEP_ITEMS", 10**6)  # else the deletions wait for the end of a rest
    prefix = b"{t}" if code == kv.DELETE_PREFIX else b"{t}x"
    scan = (1, home(set_(b"{t}")), 0, 0, 0, (code, prefix, 0, 0))
    core.receive(b"peer", request(operations=tuple((number, *scan[1:]) for number in range(1, 101))), START)
    refusals = [refusal for _, reply in core.drain() if isinstance(reply, Reply) for refusal in reply.refusals]
    assert 80 < len(refusals) < 100
    assert {refusal for _, refusal, _ in refusals} == {Refusal.OVERLOADED}
    core.receive(b"peer", request(operations=(scan,)), START)  # the next turn has its own budget
    ((_, reply),) = core.drain()
    assert isinstance(reply, Reply)
    assert not reply.refusals


def test_reads_of_queues_share_the_budget_of_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCAN_TURN_MAX", 100)
    core = new_core()
    messages = tuple((b"x", b"one by one", b"") for _ in range(31))
    execute(core, (queue_commands.DECLARE, b"q", (None,) * 9), queue_commands.produce_command(b"q", messages))
    peek = PEEK, b"q", b"default", None, 0, 30
    core.receive(b"peer", request(*[peek] * 9), START)
    ((_, reply),) = core.drain()
    assert isinstance(reply, Reply)
    assert (len(reply.results), len(reply.refusals)) == (4, 5)
    engine = core.serving.replica_manager.replicas[home(peek)].engine
    assert engine.item_count >= 2 * 31, "the digest has several steps"


def test_the_unread_replies_of_all_clients_are_limited() -> None:
    clients, now = Clients(random.Random(1)), Instant(0.0, 0)
    count = limits.UNREAD_TOTAL_BYTES_MAX // limits.UNREAD_REPLY_BYTES_MAX
    peers = [b"greedy %d" % number for number in range(count)]
    flow_tokens = {}
    for peer in peers:
        clients.seen(peer, now)
        flow_tokens[peer] = clients.on_reply(peer, limits.UNREAD_REPLY_BYTES_MAX)
    for peer, size_bytes in ((b"modest", limits.UNREAD_SHARE_BYTES), (b"late", limits.UNREAD_SHARE_BYTES + 1)):
        clients.seen(peer, now)
        clients.on_reply(peer, size_bytes)
    assert not clients.seen(b"modest", now).is_overloaded
    assert all(clients.seen(peer, now).is_overloaded for peer in (b"late", *peers))
    clients.seen(peers[0], now).on_flow_token(flow_tokens[peers[0]])
    assert not any(clients.seen(peer, now).is_overloaded for peer in (b"late", *peers))


def test_unread_replies_of_a_removed_client_no_longer_count() -> None:
    clients = Clients(random.Random(1))
    for number in range(5):
        clients.seen(b"%d" % number, Instant(0.0, 0))
        clients.on_reply(b"%d" % number, limits.UNREAD_REPLY_BYTES_MAX)
    clients.tick(Instant(1_000.0, 0))
    clients.seen(b"new", Instant(1_000.0, 0))
    clients.on_reply(b"new", limits.UNREAD_SHARE_BYTES + 1)
    assert not clients.seen(b"new", Instant(1_000.0, 0)).is_overloaded


def test_expired_keys_free_memory_for_writes() -> None:
    core = new_core(MemoryLimits(max_entries=1))
    execute(core, set_(b"a", ttl_ms=100))
    assert execute(core, set_(b"b"), now=later(0.05)) == [Refusal.OUT_OF_MEMORY]
    core.tick(later(0.1))
    assert execute(core, set_(b"b"), now=later(0.1)) == [True]


def test_a_full_node_returns_the_result_of_an_earlier_write() -> None:
    core = new_core(MemoryLimits(max_entries=1))
    write, other = set_(b"a"), set_(b"b")
    (session,) = execute(core, (OPEN_SESSION,), operations=((1, home(write), 0, 0, 0, (OPEN_SESSION,)),))

    def tried(number: int, low_watermark: int, command: Command) -> Any:
        operation = (number, home(write), 0, session, low_watermark, command)
        core.receive(b"peer", request(operations=(operation,)), START)
        ((_, reply),) = core.drain()
        assert isinstance(reply, Reply)
        return reply.results[0] if reply.results else Refusal(reply.refusals[0][1])

    assert tried(2, 2, write) is True
    assert execute(core, kv.delete_command(b"a"), other) == [True, True], "another client uses the free memory"
    assert tried(2, 2, write) is True, "the write was applied before"
    assert execute(core, (kv.EXISTS, b"a")) == [False], "once"
    assert tried(3, 3, write) == Refusal.OUT_OF_MEMORY, "this write was not applied before"
    assert tried(4, 4, kv.delete_command(b"a")) is False
    assert tried(3, 3, write) == Refusal.TOO_OLD


def test_a_client_opens_a_session_by_a_command_like_any_other() -> None:
    core = new_core(MemoryLimits(max_entries=1, policy="lru"))
    done, first, second = execute(core, set_(b"a"), (OPEN_SESSION,), (OPEN_SESSION,))
    assert done is True
    assert 2**40 < min(first, second) < max(first, second) <= 2**62, "random, so that no other client guesses it"
    assert execute(core, (kv.EXISTS, b"a")) == [True], "a session evicts no key"
