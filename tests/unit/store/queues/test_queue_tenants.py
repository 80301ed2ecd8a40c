"""Tenants take turns, and each has a limit. The model in `test_queues_properties.py` has the combinations."""

import pytest

from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands, snapshot as queue_items
from gimmal.store.queues.declaring import CHOOSE, CHOOSE_ALL, DeclaringProcess
from gimmal.store.queues.peek import PEEK
from gimmal.store.queues.reads import DESCRIBE
from gimmal.store.queues.replay import CREATE_GROUP_SINCE
from gimmal.store.queues.tenant_commands import PAUSE_TENANT
from gimmal.store.transactions.checkpoints import CHECKPOINT
from gimmal.wire.commands import is_request
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import LATER, given_of
from tests.snapshots import engine_of
from tests.unit.store.queues.queue_partition import ADA, BOB, DEFAULT, QUEUE, QueuePartition, refusal_of


def produce(queue, tenants, key=b"", **options):
    """Produce a message for each letter; a space stands for no tenant."""
    names = tuple(letter.strip().encode() for letter in tenants)
    queue.apply(*queue_commands.produce_command(QUEUE, ((b"m", key, b""),) * len(names), tenants=names, **options))


def granted(queue, count=99, **options):
    numbers = queue.grant(count, **options)
    return "".join(queue.shard.messages[number + queue.base].tenant.decode() or " " for number in numbers)


def limit(queue, count):
    return queue.apply(queue_commands.UPDATE_ALL, QUEUE, given_of(max_in_flight_per_tenant=count))


def test_tenants_take_turns_within_a_priority_and_a_new_one_waits_for_one_round():
    queue = QueuePartition()
    queue.produce(b"1", b"2")
    produce(queue, "aaaabbb")
    assert granted(queue, 4) == " ab "
    produce(queue, "c")
    produce(queue, "aab", priority=1)
    peeked = [number - queue.base for number, *_ in queue.read(PEEK, DEFAULT, 0, 0, 99)]
    assert granted(queue) == "aba" + "abc" + "aba"
    assert [number - queue.base for number, _ in queue.granted] == peeked


def test_a_tenant_whose_messages_were_cancelled_loses_its_turn():
    queue = QueuePartition()
    produce(queue, "abcdefgh" * 2)
    assert queue.cancel(3)
    assert queue.cancel(11)
    produce(queue, "c")
    assert granted(queue) == "abdefghc" + "abdefgh"


def test_a_retry_blocks_nobody_but_a_group_key_keeps_its_order():
    queue = QueuePartition()
    produce(queue, "aa")
    produce(queue, "ab", key=b"k")
    assert queue.grant(1) == [1]
    queue.nack(1, delay=60_000)
    assert queue.grant(9) == [2, 3]


def test_the_due_messages_of_one_tenant_are_not_ahead_of_the_others():
    queue = QueuePartition()
    produce(queue, "a" * 50 + "b", delay_ms=5)
    queue.now_ms += 5
    assert granted(queue, 1) + granted(queue, 1) == "ab"


def test_the_limit_covers_all_priorities_and_follows_an_update():
    queue = QueuePartition()
    produce(queue, "aaaab   ")
    produce(queue, "a", priority=1)
    assert granted(queue, 1) == "a"
    token = queue.seq
    limit(queue, 2)
    assert queue.group.ready.deliverable_count() == 5
    assert granted(queue) == "ab   "
    assert queue.group.ready.deliverable_count() == 0
    queue.ack(9, token=token)
    assert granted(queue) == "a"
    limit(queue, 0)
    assert granted(queue) == "aa"


def test_a_purge_and_a_checkpoint_keep_the_count_of_a_tenant():
    queue = QueuePartition()
    limit(queue, 1)
    produce(queue, "aa")
    assert granted(queue) == "a"
    (delivery,) = queue.granted
    assert queue.apply(CHECKPOINT, QUEUE, DEFAULT, ADA[0], delivery, b"half done") is None
    queue.apply(queue_commands.PURGE, QUEUE, DEFAULT)
    produce(queue, "a")
    assert granted(queue) == ""
    queue.ack(1, token=delivery[1])
    assert granted(queue) == "a"


def test_a_message_that_has_lost_a_consumer_keeps_its_turn():
    queue = QueuePartition(*given_of(backoff=0))
    produce(queue, "b")
    queue.grant(1, BOB)
    produce(queue, "aaaaaa")
    queue.vanish(BOB, is_counted=True)
    assert [granted(queue, 3) for _ in range(3)] == ["a", "b", "aaa"]


def test_a_replay_passes_the_messages_of_a_tenant_at_its_limit():
    queue = QueuePartition(*given_of(retention=10**6))
    limit(queue, 1)
    produce(queue, "a" * 1_000)
    produce(queue, "b")
    queue.apply(CREATE_GROUP_SINCE, QUEUE, b"late", 0)
    assert "".join(granted(queue, 1, group=b"late") for _ in range(9)) == "ab"


def test_a_snapshot_has_the_turns_and_refuses_a_tenant_that_would_stay_parked():
    queue = QueuePartition()
    limit(queue, 1)
    produce(queue, "aab")
    assert granted(queue) == "ab"
    produce(queue, "dcc")
    assert granted(queue, 1) == "d"
    ((_, items),) = queue.trees(10**6)
    assert [item[1:] for item in items if item[0] == queue_items.TURNS] == [(0, False, (b"c",)), (0, True, (b"a",))]
    ((header, _),) = queue.trees(10**6)
    damaged = tuple((*item[:2], True, item[3]) if item[0] == queue_items.TURNS else item for item in items)
    with pytest.raises(ValueError, match="lane"):
        engine_of(Footprint(), [(header, damaged)])


def test_a_snapshot_does_not_depend_on_the_order_in_which_tenants_were_parked():
    queue = QueuePartition()
    produce(queue, "abc")
    for tenant in b"c", b"a", b"b":
        queue.apply(PAUSE_TENANT, QUEUE, tenant, 60_000)
    ((_, items),) = queue.trees(10**6)
    assert [item[1:] for item in items if item[0] == queue_items.TURNS] == [(0, True, (b"a", b"b", b"c"))]


def test_a_client_of_the_earlier_release_sees_no_later_setting_and_its_worker_withdraws_it():
    queue, worker = QueuePartition(), DeclaringProcess(is_complete=True)
    queue.apply(CHOOSE_ALL, QUEUE, given_of(max_in_flight_per_tenant=2), False, tuple(worker))
    settings, _ = queue.engine.read(0, (DESCRIBE, QUEUE))
    assert len(settings) <= LATER
    queue.apply(CHOOSE, QUEUE, given_of(), True, tuple(DeclaringProcess()))
    assert queue.shard.settings.max_in_flight_per_tenant == 2, "a producer leaves it"
    *_, differences = queue.apply(CHOOSE, QUEUE, given_of(), False, tuple(worker))
    assert (queue.shard.settings.max_in_flight_per_tenant, differences) == (0, ())


def test_the_limit_needs_one_shard_and_each_message_one_tenant():
    assert refusal_of(limit(QueuePartition(*given_of(shards=2)), 1)) is Refusal.INVALID
    good, bad = (queue_commands.produce_command(QUEUE, ((b"m", b"", b""),), tenants=(b"a",) * n) for n in (1, 2))
    assert (is_request(good), is_request(bad)) == (True, False)
    assert not is_request((queue_commands.UPDATE, QUEUE, given_of(max_in_flight_per_tenant=1)))
