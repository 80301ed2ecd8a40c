"""A leader brings its partitions to the rule of feature level 8 for `default`, and warns if nobody reads that group."""

from unittest.mock import patch

import pytest

from gimmal.admin.unread_groups import unread_groups
from gimmal.client.deliveries import QueueSummary
from gimmal.node.leader.leadership import Leadership
from gimmal.store.queues.commands import ACK, CONSUME, CREATE_GROUP, DELETE_GROUP, DELETE_QUEUE, produce_command
from gimmal.store.queues.default_group import DECLARE_GROUPS
from gimmal.store.queues.loading import content_commands, queue_command
from gimmal.store.queues.unread import UNREAD_AFTER_S, unread_default_text
from gimmal.wire.messages import Refusal
from tests.harness.cluster.replicated_queue import ANNA, SHARD, ReplicatedQueue
from tests.unit.store.queues.queue_partition import QueuePartition


def stored_by_level_7(*commands, **settings):
    """Return a queue whose log has these commands without KEEP_DEFAULT_GROUPS, and whose leader has just started."""
    queue = ReplicatedQueue(**settings)
    replica = queue.planes.replica("n1", SHARD)
    manager = queue.planes.planes["n1"].serving.replica_manager
    with patch.object(Leadership, "propose_once"):
        for code, *arguments in commands:
            manager.propose(replica, None, (0, 0, 0), (code, SHARD, *arguments), queue.planes.instant().unix_ms)
        queue.planes.run(0.1)
    assert not replica.engine.queues.keeps_default_groups
    queue.fail_over()
    return queue


@pytest.mark.source_only
def test_a_dormant_default_keeps_its_messages_and_does_not_fill():
    produce, _, *arguments = produce_command(SHARD, ((b"early", b"", b""),))
    queue = stored_by_level_7((produce, *arguments), (CREATE_GROUP, b"audit"))
    queue.call(CREATE_GROUP, b"billing")
    queue.produce(b"late")
    assert queue.got(queue.consume(most=9)) == [b"early"]
    queue.produce(b"after its first use")
    assert queue.stats()["pending"] == 1


@pytest.mark.source_only
@pytest.mark.parametrize("settings", [{}, {"retention_ms": 60_000}])
def test_a_default_that_receives_at_the_upgrade_continues(settings):
    queue = stored_by_level_7(*[(CREATE_GROUP, b"billing")] * bool(settings), **settings)
    queue.call(CREATE_GROUP, b"audit")
    queue.produce(b"m")
    assert queue.stats()["pending"] == 1


@pytest.mark.source_only
def test_a_queue_that_has_lost_its_groups_before_the_upgrade_refuses_messages():
    assert stored_by_level_7((DELETE_GROUP, b"default")).produce(b"m") is Refusal.NO_GROUP


@pytest.mark.source_only
@pytest.mark.parametrize(("is_old", "pending"), [(True, 0), (False, 1)])
def test_a_restore_keeps_whether_default_receives(is_old, pending):
    source = stored_by_level_7((CREATE_GROUP, b"audit")) if is_old else ReplicatedQueue()
    source.call(CREATE_GROUP, b"audit")
    shard = source.planes.replica("n2", SHARD).engine.queues.shards[SHARD]
    target = ReplicatedQueue()
    for _ in range(5):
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
