"""Each component is woken when it has work: `gimmal.node.leader.router`.

Every component that takes part in turns has one test here with the mark `needs`. The last tests of this file are
generated for all components, and check that this test exists, and that it fails if its component is not woken.
"""

import mmap
from collections.abc import Callable
from math import inf
from random import Random
from typing import Any, NamedTuple, TypeVar
from unittest.mock import patch

import pytest

from gimmal.client.collections.reads import ALL as ALL_MEMBERS
from gimmal.node.data import listings, read_snapshots, scans
from gimmal.node.data.admission import Admission
from gimmal.node.data.backups import Backups
from gimmal.node.data.bulk_requests import BulkRequests
from gimmal.node.data.digests import MarkedDigests
from gimmal.node.data.eviction import Eviction
from gimmal.node.data.expiry import Expiry
from gimmal.node.data.memory import MemoryLimiter, MemoryLimits
from gimmal.node.data.read_snapshots import RangeReads
from gimmal.node.data.scans import Scanner, StateReaders
from gimmal.node.data.sessions import SessionKeeper
from gimmal.node.data.watches import Watches
from gimmal.node.leader import router
from gimmal.node.leader.component import Component
from gimmal.node.leader.router import Router
from gimmal.node.leader.shared_reads import SharedReads
from gimmal.node.leader.throttle import Throttle
from gimmal.node.pubsub.broadcaster import REPEAT_S
from gimmal.node.pubsub.publisher import Publisher
from gimmal.node.queues.default_groups import DefaultGroups
from gimmal.node.queues.dispatcher import QueueDispatcher
from gimmal.node.queues.retention import Retention
from gimmal.node.queues.scheduler import Scheduler
from gimmal.node.transactions.leader import TransactionLeader
from gimmal.store import key_scans, keys as kv
from gimmal.store.backups import PAUSE_WRITES
from gimmal.store.collection import SET
from gimmal.store.engine import READ_CHUNK
from gimmal.store.members import PUT_MEMBERS, READ_RANGE
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.peek import PEEK
from gimmal.store.queues.schedules import SCHEDULE
from gimmal.store.queues.unread import UNREAD_AFTER_S
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.advisory_locks import RESERVE, TOKEN_BYTES
from gimmal.system.shared_records import HITS_BYTES, TABLE_BYTES, RecordWriter
from gimmal.timing import pace
from gimmal.types import Command
from gimmal.wire import limits, topics
from gimmal.wire.messages import FetchMarkedDigests, Refusal
from tests.harness.cluster import plane_turns
from tests.harness.cluster.data_planes import CLUSTER, ONE, START, TABLE, DataPlanes, execute, get, home, new_core, set_
from tests.harness.cluster.leaderships import component_of
from tests.harness.cluster.replicated_queue import ANNA, SHARD, ReplicatedQueue
from tests.unit.node.leader import test_throttle

_Test = TypeVar("_Test", bound=Callable[[], None])

HOME = home(set_(b"k"))


class Need(NamedTuple):
    """The test of a component. With `wakes_with_all`, it has work only in turns that wake all components."""

    test: Callable[[], None]
    wakes_with_all: bool


NEEDS: dict[type[Component], Need] = {}


def needs(kind: type[Component], *, wakes_with_all: bool = False) -> Callable[[_Test], _Test]:
    """Mark a test without parameters as one that fails unless a component is woken for its own sake."""

    def mark(test: _Test) -> _Test:
        NEEDS[kind] = Need(test, wakes_with_all)
        return test

    return mark


def cluster(memory: MemoryLimits | None = None) -> DataPlanes:
    """Return three nodes whose components sleep. n1 leads all partitions."""
    planes = DataPlanes(memory=memory)
    wait(planes, 0.1)
    return planes


def wait(planes: DataPlanes, seconds: float) -> None:
    """Let time pass, with turns only for messages and deadlines."""
    until_s = planes.now + seconds
    for _ in range(1_000):
        while planes.in_flight:
            name, message = planes.in_flight.pop(0)
            planes[name].receive_from_node(message, planes.instant())
            planes.end_turn(name)
        due_s, name = min((plane.next_deadline(), name) for name, plane in planes.planes.items())
        if due_s > until_s:
            planes.now = until_s
            return
        planes.now = max(planes.now, due_s) + 0.000_1
        planes.end_turn(name)
    raise AssertionError("a node asks for turns in a loop")


def set_many(count: int, prefix: bytes = b"{k}", ttl_ms: int = 0) -> Command:
    return kv.SET_MANY, tuple(item for number in range(count) for item in (b"%s%d" % (prefix, number), ONE)), ttl_ms


def entries(planes: DataPlanes) -> int:
    return planes["n1"].serving.replica_manager.memory.footprint.entries


def next_turn_after(planes: DataPlanes, seconds: float) -> None:
    """Give n1 a turn for a read, after some time. That is enough for work without a deadline."""
    planes.now += seconds
    planes.call("n1", get(b"k"))


# -- keys


@needs(Expiry)
def test_a_key_expires_without_another_event() -> None:
    planes = cluster()
    planes.call("n1", set_(b"k", ttl_ms=100))
    wait(planes, 0.2)
    assert entries(planes) == 0


def test_a_shorter_time_to_live_replaces_the_deadline_of_the_sleeping_expiry() -> None:
    planes = cluster()
    planes.call("n1", set_(b"late", ttl_ms=900))
    planes.call("n1", set_(b"early", ttl_ms=100))
    wait(planes, 0.2)
    assert entries(planes) == 1


def test_the_commit_of_a_step_of_expiry_begins_the_next_one() -> None:
    """Otherwise expiry would continue only at its minimum speed, with 0.1 s for each step."""
    planes = cluster()
    planes.call("n1", set_many(3 * pace.STEP_ITEMS, ttl_ms=100))
    wait(planes, 0.11)
    assert entries(planes) == 0


@needs(Eviction)
def test_a_write_above_the_limit_evicts() -> None:
    planes = cluster(MemoryLimits(100, None, "lru"))
    planes.call("n1", set_many(95))
    planes.call("n1", set_many(10, b"{other}"))
    assert entries(planes) == 100


def test_a_message_that_takes_a_node_above_its_limit_evicts() -> None:
    """Eviction follows no command of queues, and sleeps while the node has room."""
    planes = cluster(MemoryLimits(None, 1_000_000, "lru"))
    planes.call("n1", (queue_commands.DECLARE, SHARD, (None,) * 9), set_(b"k", bytes(600_000)))
    planes.call("n1", queue_commands.produce_command(SHARD, ((bytes(600_000), b"", b""),)))
    assert entries(planes) == 0


@needs(MemoryLimiter)
def test_a_nearly_full_follower_reports_that_it_gets_fuller() -> None:
    planes = cluster(MemoryLimits(100))
    for count in (92, 97):
        planes.call("n1", set_many(count))
        wait(planes, 0.1)
        assert [
            report.entries_percent for report in component_of(planes["n1"], MemoryLimiter)._valid_follower_reports()
        ] == [count] * 2


@needs(Watches)
def test_a_write_answers_a_watch() -> None:
    planes = cluster()
    (number,) = planes.send("n1", (kv.WATCH, b"k", 0, 1, 1_000))
    planes.call("n1", set_(b"k"))
    assert number in planes.replies


@needs(TransactionLeader)
def test_a_reservation_is_confirmed_when_an_earlier_write_commits() -> None:
    planes = cluster()
    planes.send("n1", set_(b"k"))
    (number,) = planes.send("n1", (RESERVE, bytes(TOKEN_BYTES), (b"k",), 100))
    assert number not in planes.replies
    planes.settle()
    assert planes.replies.get(number) is True


@needs(SessionKeeper, wakes_with_all=True)
def test_an_idle_session_is_closed() -> None:
    planes = cluster()
    planes.call("n1", (OPEN_SESSION,))
    next_turn_after(planes, limits.SESSION_IDLE_MS_MAX / 1_000 + 1)
    assert not planes["n1"].serving.served[0].engine.sessions.write_sessions


@needs(SharedReads)
def test_a_shared_key_is_shared_again_after_a_write() -> None:
    plane = plane_turns.new_plane("n1", None, Random(1), START)
    records = plane.shared_records = RecordWriter(mmap.mmap(-1, TABLE_BYTES), mmap.mmap(-1, HITS_BYTES))
    plane.adopt(TABLE, TABLE.nodes[0].incarnation, START)
    execute(plane, get(b"k"))
    plane_turns.end_turn(plane, START)
    execute(plane, set_(b"k"))
    assert records.has(b"k", START.seconds)


# -- limits on work


@needs(Admission)
def test_the_commit_of_a_large_write_makes_room_for_the_next_one() -> None:
    """The admission follows no command, and the large write has used up its budget."""
    queue = ReplicatedQueue()
    planes = queue.planes
    planes.call("n1", *[(queue_commands.CREATE_GROUP, SHARD, b"%d" % number) for number in range(31)])
    produce = queue_commands.produce_command(SHARD, ((b"x", b"", b""),) * (limits.GROUP_WORK_MAX // 32))
    planes.call("n1", produce)
    planes.send("n1", produce)
    assert not planes["n1"].serving.leadership.purgatory.waiting


@pytest.mark.source_only
def test_the_admission_makes_room_when_the_command_of_another_component_commits() -> None:
    """The retention charges its TRIM to the budget of the admission, by calling that."""
    queue = ReplicatedQueue(retention_ms=100, log_only=1)
    queue.produce(*[b"x"] * 20)
    admission = component_of(queue.planes["n1"], Admission)
    with patch.object(limits, "GROUP_WORK_MAX", 10):
        wait(queue.planes, 0.5)
        assert not queue.planes.replica("n1", SHARD).engine.queues.shards[SHARD].messages
        assert admission.admits_work(queue.planes.replica("n1", SHARD).partition, 1)


@needs(Scanner)
def test_the_listing_of_an_abandoned_scan_is_freed() -> None:
    planes = cluster()
    planes.call("n1", set_many(20))
    wait(planes, 0.1)
    with patch.object(limits, "SCAN_EXAMINED_MAX", 5):
        planes.send("n1", (key_scans.SCAN, b"{k}", 0, 0), partition=HOME)
    kept = component_of(planes["n1"], Scanner)._listings._cached_listings
    assert kept
    wait(planes, listings.KEPT_S + 1)
    assert not kept


def test_each_turn_has_a_new_budget_for_scans_although_the_scanner_sleeps() -> None:
    with patch.object(limits, "SCAN_TURN_MAX", 10):
        queue = ReplicatedQueue()
    queue.produce(*[b"x"] * 20)
    peek = PEEK, SHARD, b"default", None, 0, 20
    for _ in range(2):
        first, second = queue.planes.send("n1", peek, peek)
        assert len(queue.planes.replies[first]) == 20
        assert queue.planes.replies[second] == Refusal.OVERLOADED


@needs(RangeReads)
def test_an_abandoned_read_snapshot_is_freed() -> None:
    planes = cluster()
    planes.call("n1", (PUT_MEMBERS, b"k", SET, (b"a", b"", b"b", b"", b"c", b""), 0, 0, None))
    wait(planes, 0.1)
    with patch.object(limits, "MEMBERS_MAX", 2):
        planes.send("n1", (READ_RANGE, b"k", SET, tuple(ALL_MEMBERS), 0, 0))
    kept = component_of(planes["n1"], RangeReads)._read_snapshots._snapshots
    assert kept
    wait(planes, read_snapshots.KEPT_S + 1)
    assert not kept


@needs(Throttle, wakes_with_all=True)
def test_a_slowed_write_continues() -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        test_throttle.test_a_write_continues_before_it_times_out(test_throttle.catching_up(monkeypatch))


# -- backups and digests


@needs(Backups)
def test_a_pause_is_confirmed_when_an_earlier_write_commits() -> None:
    planes = cluster()
    planes.send("n1", set_(b"k"))
    (number,) = planes.send("n1", (PAUSE_WRITES, 1), partition=HOME)
    assert number not in planes.replies
    planes.settle()
    assert number in planes.replies


@needs(BulkRequests)
def test_the_time_of_a_client_does_not_count_as_the_work_for_its_backup() -> None:
    """Another component reads the chunk, and reports it to this one."""
    planes = cluster()
    planes.call("n1", set_(b"k", bytes(100_000)))
    wait(planes, 0.1)
    for reader in (1, 2):
        (number,) = planes.send("n1", (READ_CHUNK, reader, None, 0), partition=HOME)
        assert number in planes.replies
        wait(planes, 0.01)


@needs(StateReaders, wakes_with_all=True)
def test_the_state_of_an_abandoned_backup_is_freed() -> None:
    planes = cluster()
    planes.send("n1", (READ_CHUNK, 1, None, 0))
    assert component_of(planes["n1"], StateReaders)._state_by_reader
    next_turn_after(planes, scans.KEPT_S + 1)
    assert not component_of(planes["n1"], StateReaders)._state_by_reader


@needs(MarkedDigests)
def test_a_follower_computes_its_digest_when_it_has_applied_the_mark() -> None:
    planes = cluster()
    request = FetchMarkedDigests(CLUSTER, 0, 0, 0, 1, (HOME,), may_log=True)
    for name in ("n2", "n1"):
        planes[name].receive(b"tool", request, planes.instant())
        planes[name].drain()
        planes.end_turn(name)
    wait(planes, 0.2)
    _, found, _ = component_of(planes["n2"], MarkedDigests).answer(request)
    assert len(found) == 1


# -- queues and channels


@needs(QueueDispatcher)
def test_a_consume_request_times_out() -> None:
    queue = ReplicatedQueue()
    number = queue.consume(wait_ms=100)
    wait(queue.planes, 0.2)
    assert queue.got(number) == []


@needs(Scheduler)
def test_a_schedule_fires() -> None:
    queue = ReplicatedQueue()
    queue.call(SCHEDULE, b"s", (1_000, b"", b""), (b"tick", b"", 0, 0))
    assert queue.planes.replica("n1", SHARD).engine.queues.shards[SHARD].schedules[b"s"].next_ms
    wait(queue.planes, 1.1)
    assert queue.stats()["pending"] == 1


@needs(Retention)
def test_a_retained_message_is_dropped() -> None:
    queue = ReplicatedQueue(retention_ms=100, log_only=1)
    queue.produce(b"x")
    wait(queue.planes, 0.5)
    assert not queue.planes.replica("n1", SHARD).engine.queues.shards[SHARD].messages


@needs(DefaultGroups, wakes_with_all=True)
def test_an_unread_default_group_is_reported() -> None:
    queue = ReplicatedQueue()
    queue.call(queue_commands.CREATE_GROUP, b"audit")
    queue.produce(b"x")
    ((number, token, *_),) = queue.call(queue_commands.CONSUME, b"audit", (ANNA, b""), 1, (1, 0, 0, 0))
    queue.call(queue_commands.ACK, b"audit", ANNA, ((number, token),))
    wait(queue.planes, 2 * UNREAD_AFTER_S)
    assert any("unread group" in text for _, text in queue.planes["n1"].log_lines())


@needs(Publisher)
def test_a_subscriber_gets_heartbeats() -> None:
    planes = cluster()
    plane = planes["n1"]
    plane.on_subscription(
        topics.SUBSCRIBED + topics.receiver_of(bytes(topics.TOKEN_BYTES), topics.topic_of(topics.CHANNEL, b"news"))
    )
    planes.end_turn("n1")
    due_s = plane.next_deadline()
    assert due_s <= planes.now + REPEAT_S < inf
    planes.now = due_s
    planes.end_turn("n1")
    assert topics.HEARTBEAT in [topic for topic, _ in plane.broadcaster.drain(plane.header)]


# -- for all components


def _takes_part_in_turns(kind: type[Component]) -> bool:
    methods = "after_commits", "tick", "end_turn", "next_deadline"
    return any(getattr(kind, method) is not getattr(Component, method) for method in methods)


def _all_kinds() -> list[type[Component]]:
    """Return the classes of the components that a node has, and that of a local store."""
    kinds = [type(component) for component in new_core().serving.components.all]
    return [kind for kind in [*kinds, SharedReads] if _takes_part_in_turns(kind)]


EACH_KIND = pytest.mark.parametrize("kind", _all_kinds(), ids=lambda kind: kind.__name__)


@EACH_KIND
def test_each_component_has_a_test_of_its_wake_up(kind: type[Component]) -> None:
    assert kind in NEEDS, f"add a test with @needs({kind.__name__}): docs/contributing/adding-a-component.md"


@pytest.mark.source_only
@EACH_KIND
def test_without_the_wake_up_of_a_component_its_test_fails(
    kind: type[Component], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The component still gets its commands, and unless it `wakes_with_all`, the turns that wake all."""
    test, wakes_with_all = NEEDS[kind]
    is_awake = Router.is_awake

    def never_for_its_own_sake(components: Router, component: Any) -> bool:
        if type(component) is kind:
            return components.awake == router.ALL and not wakes_with_all
        return is_awake(components, component)

    monkeypatch.setattr(Router, "is_awake", never_for_its_own_sake)
    monkeypatch.setattr(plane_turns, "overslept", lambda plane: [])  # the test itself has to notice
    with pytest.raises(AssertionError):
        test()
