"""The rules of transactions in the state of one partition."""

from typing import Any
from unittest.mock import Mock

import pytest

from gimmal.store import keys as kv, members, snapshot
from gimmal.store.collection import SET
from gimmal.store.engine import Engine, backup_chunks
from gimmal.store.footprint import Footprint
from gimmal.store.key_state import VERSION_BYTES
from gimmal.store.memory.growth import growth
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.replay import CREATE_GROUP_SINCE
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.commands import ABORT, FINISH, FORGET, RESOLVE, commit_command, prepare_command
from gimmal.store.transactions.state import LOCKED
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.codec import integer_of, pack_integer
from gimmal.wire.commands import is_entry, is_request
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import given_of
from tests.harness.commands import set_many_command

ID, OTHER, CLIENT = b"i" * 16, b"o" * 16, b"c" * 16
SHARD = b"{tasks/0}"
COORDINATOR, HOLD_MS = 3, 2_000
INCR = kv.incr_command(b"k", 1)
PRODUCE = queue_commands.produce_command(SHARD, ((b"payload", b"", b""),))


class Partition:
    """An engine with a log. The time is that of the next entry."""

    def __init__(self) -> None:
        self.engine, self.seq, self.now_ms = Engine(Footprint()), 0, 1_000

    def apply(self, *command: Any, session: int = 0, number: int = 0) -> Any:
        assert is_entry(command)
        self.seq += 1
        return self.engine.apply(self.seq, (1, self.now_ms, session, number, 0, command))

    def prepare(self, *steps: Command, transaction: bytes = ID) -> Any:
        return self.apply(*prepare_command(transaction, steps, coordinator=COORDINATOR, hold_ms=HOLD_MS))

    def commit(self, *steps: Command, deadline_ms: int = 0, participants: tuple[int, ...] = ()) -> Any:
        return self.apply(*commit_command(ID, steps, deadline_ms=deadline_ms, participants=participants))

    def count(self) -> int | None:
        record = self.engine.keys.records.get(b"k")
        return integer_of(record[VERSION_BYTES:]) if record else None

    def reload(self, chunks: Any) -> None:
        reader = snapshot.SnapshotReader()
        for chunk in chunks:
            reader.take(chunk)
        self.engine = Engine.from_reader(Footprint(), reader)


@pytest.fixture
def partition() -> Partition:
    return Partition()


@pytest.mark.parametrize("late_ms", [-1, 0, 1])
def test_at_each_time_either_commit_or_resolve_decides(late_ms: int) -> None:
    first, second = Partition(), Partition()
    deadline_ms = first.now_ms - late_ms
    commits = first.commit(INCR, deadline_ms=deadline_ms, participants=(1,))[0] == 0
    aborts = second.apply(RESOLVE, ID, 1, deadline_ms)
    assert (commits, aborts) == (late_ms <= 0, late_ms > 0)
    assert first.count() == (1 if commits else None)


def test_a_locked_key_does_not_expire_and_does_not_keep_the_others_of_its_entry(partition: Partition) -> None:
    partition.apply(*set_many_command((b"k", b"1", b"free", b"1"), ttl_ms=100))
    partition.prepare(kv.check_command(b"k", version=1))
    partition.reload(snapshot.chunks(partition.engine.freeze(), 1_000))
    partition.now_ms += 200
    assert partition.apply(kv.EXPIRE_MANY, (b"k", b"free")) == 1
    assert list(partition.engine.keys.records) == [b"k"]


def test_a_decision_stays_until_all_participants_have_finished(partition: Partition) -> None:
    partition.commit(kv.check_command(b"k", version=0), deadline_ms=2_000, participants=(1, 2))
    partition.now_ms = 9_000
    assert [partition.apply(FORGET, ID, (1,)) for _ in range(2)] == [False, False]
    assert partition.apply(RESOLVE, ID, 2, 2_000) is False
    assert partition.apply(FORGET, ID, (2,)) is True
    assert (partition.engine.transactions.decisions, partition.engine.keys.footprint) == ({}, Footprint())


@pytest.mark.parametrize(
    "command",
    [
        INCR,
        set_many_command((b"free", b"1", b"k", b"1")),
        (kv.DELETE_FOUND, (b"k",), -1, 0),
        (kv.EVICT, b"k", 1),
        (kv.EXPIRE, b"k", 1),
        members.put_members_command(b"k", SET, (b"m", b"")),
        queue_commands.produce_command(SHARD, ((b"later", b"lane", b""),)),
        (queue_commands.DELETE_IDLE, SHARD, 2),
        prepare_command(OTHER, (INCR,), coordinator=COORDINATOR, hold_ms=HOLD_MS, may_wait=True),
        commit_command(OTHER, (kv.check_command(b"k", version=1),)),
    ],
)
def test_apply_refuses_what_a_prepared_transaction_depends_on(partition: Partition, command: Command) -> None:
    partition.apply(*kv.set_command(b"k", pack_integer(5), ttl_ms=100))
    partition.apply(queue_commands.DECLARE, SHARD, given_of())
    assert (
        partition.prepare(
            kv.check_command(b"k", version=1), queue_commands.produce_command(SHARD, ((b"first", b"lane", b""),))
        )[0]
        == 0
    )
    partition.now_ms += 200
    before = partition.engine.digest()
    assert partition.apply(*command) == LOCKED
    assert partition.engine.digest() == before


def test_a_session_keeps_the_reply_of_a_write_and_not_its_refusal_by_a_lock(partition: Partition) -> None:
    session = partition.apply(OPEN_SESSION, 7)
    assert partition.apply(*INCR, session=session, number=1) == 1
    partition.prepare(INCR)
    assert [partition.apply(*INCR, session=session, number=number) for number in (1, 2)] == [1, LOCKED]
    partition.apply(FINISH, ID, COORDINATOR)
    assert partition.apply(*INCR, session=session, number=2) == 3


def test_finish_writes_keys_at_the_time_of_its_prepare_and_once(partition: Partition) -> None:
    partition.apply(*kv.set_command(b"k", pack_integer(5), ttl_ms=100))
    partition.prepare(INCR, (kv.PERSIST, b"k"))
    partition.now_ms += 5_000
    assert [partition.apply(FINISH, ID, COORDINATOR), partition.apply(FINISH, ID, COORDINATOR)] == [True, False]
    assert (partition.apply(ABORT, ID), partition.count(), partition.engine.locks) == (False, 6, {})


def test_finish_ignores_max_length_and_a_deleted_queue_drops_its_message(partition: Partition) -> None:
    partition.apply(queue_commands.DECLARE, SHARD, given_of(max_length=1))
    assert partition.prepare(PRODUCE, PRODUCE)[:2] == (Refusal.QUEUE_FULL, 1)
    partition.prepare(PRODUCE)
    partition.prepare(PRODUCE, INCR, transaction=OTHER)
    partition.apply(*PRODUCE)
    partition.apply(FINISH, ID, COORDINATOR)
    assert len(partition.engine.queues.shards[SHARD].messages) == 2
    partition.apply(queue_commands.DELETE_QUEUE, SHARD)
    assert (partition.apply(FINISH, OTHER, COORDINATOR), partition.count()) == (True, 1)


def test_checks_see_the_state_before_all_steps_and_writes_see_earlier_ones(partition: Partition) -> None:
    assert partition.commit(INCR, kv.check_command(b"k", version=0), INCR)[0] == 0
    assert partition.commit(INCR, kv.check_command(b"k", version=0))[:2] == (Refusal.CONFLICT, 1)
    assert partition.commit(kv.set_command(b"k", b"\xa1x"), INCR)[:2] == (Refusal.NOT_AN_INTEGER, 1)
    assert partition.count() == 2


def test_a_refused_step_undoes_the_writes_to_other_keys(partition: Partition) -> None:
    partition.apply(*kv.set_command(b"text", b"\xa1x"))
    before = partition.engine.digest()
    steps = kv.set_command(b"k", b"\x01"), kv.set_ttl_command(b"text", ttl_ms=5), kv.incr_command(b"text", 1)
    assert partition.commit(*steps)[:2] == (Refusal.NOT_AN_INTEGER, 2)
    assert partition.engine.digest() == before


def test_a_check_counts_an_expired_key_as_missing_and_leaves_it(partition: Partition) -> None:
    partition.apply(*kv.set_command(b"k", b"\x01", ttl_ms=5))
    partition.now_ms += 5
    assert partition.commit(kv.check_command(b"k", version=1))[:2] == (Refusal.CONFLICT, 0)
    assert partition.commit(kv.check_command(b"k", version=0))[0] == 0
    assert partition.count() == 1


def test_a_failed_dry_run_leaves_a_collection_as_it_was(partition: Partition) -> None:
    partition.apply(*members.put_members_command(b"k", SET, (b"a", b"")))
    before = partition.engine.digest()
    added, removed = members.put_members_command(b"k", SET, (b"b", b"")), kv.delete_command(b"k")
    assert partition.commit(added, INCR)[1] == 1
    assert partition.commit(removed, added, INCR)[1] == 2
    partition.engine.deleted.free(10**6)
    assert partition.engine.digest() == before
    assert list(partition.engine.keys.collections[b"k"].members.items()) == [(b"a", b"")]


def test_an_ack_needs_the_present_delivery_and_belongs_to_the_commit(partition: Partition) -> None:
    partition.apply(queue_commands.DECLARE, SHARD, given_of())
    partition.apply(*PRODUCE)
    ((number, token),) = partition.apply(queue_commands.GRANT, SHARD, b"default", (CLIENT, b""), 1, (1, 0))

    def ack(client: bytes = CLIENT, token: int = token) -> Command:
        return queue_commands.ACK, SHARD, b"default", client, ((number, token),)

    assert not is_request(prepare_command(ID, (ack(),), coordinator=COORDINATOR, hold_ms=HOLD_MS))
    votes = [partition.commit(INCR, step)[0] for step in (ack(client=OTHER), ack(token=token - 1), ack(), ack())]
    assert votes == [Refusal.STALE_DELIVERY, Refusal.STALE_DELIVERY, 0, Refusal.STALE_DELIVERY]
    assert partition.count() == 1


def test_the_work_for_consumer_groups_is_limited(partition: Partition) -> None:
    partition.apply(queue_commands.DECLARE, SHARD, given_of())
    for group in range(20):
        partition.apply(queue_commands.CREATE_GROUP, SHARD, b"%d" % group)
    fitting = limits.GROUP_WORK_MAX // 20
    assert partition.commit(*[PRODUCE] * (fitting + 1))[:2] == (Refusal.TOO_LARGE, fitting)


def test_the_estimate_of_a_prepare_covers_it_and_its_finish(partition: Partition) -> None:
    steps = kv.set_command(b"k", bytes(1_000)), kv.set_ttl_command(b"k", ttl_ms=5), kv.incr_command(b"l", 1)
    engine = partition.engine
    entries, size_bytes = growth(
        engine.keys, engine.queues, prepare_command(ID, steps, coordinator=COORDINATOR, hold_ms=HOLD_MS)
    )
    partition.prepare(*steps)
    assert 1_000 < engine.keys.footprint.pinned_bytes <= size_bytes
    partition.apply(FINISH, ID, COORDINATOR)
    assert (engine.keys.footprint.entries, engine.keys.footprint.pinned_bytes) == (entries, 0)
    assert engine.keys.footprint.size_bytes <= size_bytes


def test_a_snapshot_has_locks_and_decisions_and_a_backup_has_neither(partition: Partition) -> None:
    empty = partition.engine.digest()
    partition.commit(kv.check_command(b"k", version=0), deadline_ms=2_000, participants=(1,))
    decided = partition.engine.digest()
    partition.prepare(INCR, transaction=OTHER)
    before = partition.engine
    assert len({empty, decided, before.digest()}) == 3
    partition.reload(snapshot.chunks(before.freeze(), 64))
    assert (partition.engine.digest(), partition.engine.keys.footprint) == (before.digest(), before.keys.footprint)
    assert (partition.apply(*INCR), partition.apply(FINISH, OTHER, COORDINATOR), partition.count()) == (LOCKED, True, 1)
    partition.reload(backup_chunks(before, 64, 10))
    assert partition.engine.digest() == empty
    before.discard()
    assert before.keys.footprint == Footprint()


@pytest.mark.slow
def test_steps_are_limited_by_their_size() -> None:
    def accepts(*steps: Command) -> bool:
        return is_request(commit_command(ID, steps))

    many = members.REMOVE_MEMBERS, b"k", SET, (b"m",) * 1_000
    long_key = kv.delete_command(bytes(limits.KEY_BYTES_MAX))
    largest = kv.set_command(b"k", bytes(limits.VALUE_BYTES_MAX))
    assert (accepts(*[many] * 25), accepts(*[many] * 100)) == (True, False)
    assert not accepts(*[long_key] * (limits.MESSAGE_BYTES_MAX // limits.KEY_BYTES_MAX))
    assert (accepts(largest), accepts(largest, largest)) == (True, False)
    assert not accepts(commit_command(ID, (INCR,)))


def test_a_dry_run_looks_at_each_dedup_id_once(partition: Partition, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [queue_commands.produce_command(SHARD, ((b"payload", b"", b"%d" % number),)) for number in range(100)]
    partition.apply(queue_commands.DECLARE, SHARD, given_of(max_length=100))
    assert partition.commit(*steps)[0] == 0
    refusal = Mock(wraps=queue_commands.produce_refusal)
    monkeypatch.setattr(queue_commands, "produce_refusal", refusal)
    assert partition.prepare(*steps)[0] == 0
    assert [len(call.args[2]) for call in refusal.call_args_list] == [100]


def test_a_prepare_reserves_the_memory_of_its_messages_in_all_groups(partition: Partition) -> None:
    partition.apply(queue_commands.DECLARE, SHARD, given_of())
    for group in range(20):
        partition.apply(queue_commands.CREATE_GROUP, SHARD, b"%d" % group)
    footprint = partition.engine.keys.footprint
    empty_bytes = footprint.pinned_bytes
    partition.prepare(*[PRODUCE] * 10)
    partition.apply(queue_commands.DELETE_GROUP, SHARD, b"0")
    partition.apply(queue_commands.CREATE_GROUP, SHARD, b"a")
    partition.apply(queue_commands.CREATE_GROUP, SHARD, b"b")
    partition.apply(ABORT, ID)
    partition.apply(queue_commands.DELETE_GROUP, SHARD, b"b")
    partition.engine.deleted.free(10**6)
    assert footprint.pinned_bytes == empty_bytes
    partition.prepare(*[PRODUCE] * 10)
    prepared_bytes = footprint.pinned_bytes
    partition.apply(FINISH, ID, COORDINATOR)
    assert empty_bytes < footprint.pinned_bytes <= prepared_bytes


@pytest.mark.parametrize("create", [(queue_commands.CREATE_GROUP,), (CREATE_GROUP_SINCE, 0)], ids=["new", "since"])
def test_new_groups_cannot_multiply_prepared_messages(partition: Partition, create: tuple[int, ...]) -> None:
    partition.apply(queue_commands.DECLARE, SHARD, given_of(retention=1_000))
    partition.prepare(*[PRODUCE] * 1_000)
    results = [partition.apply(create[0], SHARD, b"%d" % group, *create[1:]) for group in range(20)]
    assert results == [True] * 15 + [LOCKED] * 5
    assert partition.apply(create[0], SHARD, b"0", *create[1:]) is False
    partition.apply(ABORT, ID)
    assert partition.apply(create[0], SHARD, b"19", *create[1:]) is True
