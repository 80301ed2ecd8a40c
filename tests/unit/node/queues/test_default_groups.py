"""A leader brings its partitions to the rule of feature level 8 for `default`, and warns if nobody reads that group."""

from dataclasses import replace

import pytest

from gimmal.admin.unread_groups import unread_groups
from gimmal.client.deliveries import QueueSummary
from gimmal.store.queues.commands import ACK, CONSUME, CREATE_GROUP, DELETE_GROUP, DELETE_QUEUE
from gimmal.store.queues.default_group import DECLARE_GROUPS
from gimmal.store.queues.loading import content_commands, queue_command
from gimmal.store.queues.unread import UNREAD_AFTER_S, unread_default_text
from gimmal.wire.messages import Refusal
from tests.harness.cluster.replicated_queue import ANNA, SHARD, ReplicatedQueue
from tests.unit.store.queues.queue_partition import QueuePartition


def set_level(queue, level):
    planes = queue.planes
    planes.table = replace(planes.table, version=planes.table.version + 1, level=level)
    planes.adopt()
    planes.settle()


def at_level_7(**settings):
    queue = ReplicatedQueue(**settings)
    set_level(queue, 7)
    return queue


def test_level_7_keeps_its_rules():
    queue = at_level_7()
    assert queue.call(DECLARE_GROUPS, (b"audit",), True) is Refusal.NOT_ENABLED
    queue.call(CREATE_GROUP, b"audit")
    queue.produce(b"m")
    assert queue.stats()["pending"] == 0
    queue.call(DELETE_GROUP, b"audit")
    queue.call(DELETE_GROUP, b"default")
    assert len(queue.produce(b"dropped")) == 1


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_dormant_default_keeps_its_messages_and_does_not_fill_at_level_8(fails_over):
    queue = at_level_7()
    queue.produce(b"early")
    queue.call(CREATE_GROUP, b"audit")
    set_level(queue, 8)
    if fails_over:
        queue.fail_over()
    queue.call(CREATE_GROUP, b"billing")
    queue.produce(b"late")
    assert queue.got(queue.consume(most=9)) == [b"early"]
    queue.produce(b"after its first use")
    assert queue.stats()["pending"] == 1


@pytest.mark.parametrize("settings", [{}, {"retention_ms": 60_000}])
def test_a_default_that_receives_at_the_upgrade_continues(settings):
    queue = at_level_7(**settings)
    if settings:
        queue.call(CREATE_GROUP, b"billing")
    set_level(queue, 8)
    queue.call(CREATE_GROUP, b"audit")
    queue.produce(b"m")
    assert queue.stats()["pending"] == 1


def test_a_queue_that_has_lost_its_groups_before_the_upgrade_refuses_messages():
    queue = at_level_7()
    queue.call(DELETE_GROUP, b"default")
    set_level(queue, 8)
    assert queue.produce(b"m") is Refusal.NO_GROUP


@pytest.mark.parametrize(("level", "pending"), [(7, 0), (8, 1)])
def test_a_restore_keeps_whether_default_receives(level, pending):
    source = ReplicatedQueue()
    set_level(source, level)
    source.call(CREATE_GROUP, b"audit")
    shard = source.planes.replica("n1", SHARD).engine.queues.shards[SHARD]
    target = ReplicatedQueue()
    target.produce(b"so that the numbers of the backup are in its past")
    target.planes.call("n1", (DELETE_QUEUE, SHARD))
    target.planes.call("n1", queue_command(SHARD, shard), *content_commands(SHARD, shard))
    target.produce(b"m")
    assert target.stats()["pending"] == pending


def test_a_client_that_may_only_produce_or_consume_cannot_stop_a_default_with_messages():
    queue = QueuePartition()
    queue.group.is_claimed = False
    queue.produce(b"first")
    queue.apply(DECLARE_GROUPS, SHARD, (b"audit",), False)
    queue.produce(b"second")
    assert queue.group.unsettled_count == 2


def warnings_of(queue):
    lines = queue.planes[queue.leader].log_lines()
    return [text for _, text in lines if text.startswith("unread group")]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["unread", "new leader", "used", "idle", "deleted"])
def test_the_log_names_an_unread_default_beside_a_working_group(case):
    queue = ReplicatedQueue()
    queue.call(CREATE_GROUP, b"audit")
    queue.produce(b"m", b"n")
    if case != "idle":
        ((number, token, *_),) = queue.call(CONSUME, b"audit", (ANNA, b""), 1, (1, 0, 0, 0))
        queue.call(ACK, b"audit", ANNA, ((number, token),))
    if case in ("used", "deleted"):
        queue.call(CREATE_GROUP if case == "used" else DELETE_GROUP, b"default")
    if case == "new leader":
        queue.fail_over()
    queue.wait(UNREAD_AFTER_S - 1)
    assert warnings_of(queue) == []
    queue.wait(2.5 * UNREAD_AFTER_S)
    assert warnings_of(queue) == [unread_default_text(b"tasks")] * (case in ("unread", "new leader"))


def test_doctor_names_an_unread_default_beside_a_working_group():
    idle = dict.fromkeys(("consumers", "in_progress", "completed", "dead_letter"), 0) | {"oldest_age": 600.0}
    working = idle | {"completed": 5}

    def warnings(default, audit, log_only=False):
        return unread_groups([QueueSummary("my q", {"log_only": log_only}, {"default": default, "audit": audit})])

    (text,) = warnings(idle, working)
    assert text.endswith("gimmal queue delete-group 'my q' default")
    assert not warnings(idle, idle)
    assert not warnings(idle, working, log_only=True)
    assert not warnings(idle | {"consumers": 1}, working)
    assert not warnings(idle | {"oldest_age": 5.0}, working)
