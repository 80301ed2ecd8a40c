"""A tenant is seen, paused and purged, in all shards. The model of queues has the combinations."""

from typing import Any

import pytest

from gimmal import GroupNotFound, InvalidArgument
from gimmal.client.queues import admin, peek, replay, tenants
from gimmal.client.queues.produce import encode_messages, options_for_each, produce_many
from gimmal.store.queues.commands import PURGE
from gimmal.wire import limits
from tests.harness.cluster.queue_world import VALUES, Handle, QueueWorld

pytestmark = pytest.mark.slow

DEFAULT = b"default"


def call(queue: Handle, flow: Any, *arguments: Any) -> Any:
    return queue.now(queue.begin(flow(queue.shards, *arguments)))


def produce(queue: Handle, names: Any, delay: Any = 0, group_key: Any = None) -> None:
    messages = encode_messages(VALUES, range(len(names)), group_key, tenant=list(names))
    call(queue, produce_many, options_for_each(len(names), delay, None, 0), messages)


def backlogs(queue: Handle, count: int = 9) -> list[tuple[Any, int]]:
    return [(tenant, one["backlog"]) for tenant, one in call(queue, tenants.largest, DEFAULT, count).items()]


def test_each_kind_of_message_has_its_tenant() -> None:
    queue, names = QueueWorld().client().queue("q", retention=60), ["a", None, b"\xff"]
    produce(queue, names)
    peeked, read = call(queue, peek.peek, DEFAULT, None, 9, bytes), call(queue, replay.read, None, 9, None, bytes)
    consumed = queue.now(queue.consume(most=9))
    for message in consumed:
        queue.now(queue.nack(message, requeue=False))
    for messages in (peeked, read, consumed, call(queue, admin.dead_letters, DEFAULT, 9, bytes)):
        assert [message.tenant for message in messages] == names


def test_a_listed_tenant_is_counted_in_all_shards() -> None:
    queue = QueueWorld().client().queue("q", shards=2)
    produce(queue, "ab" * 3 + "ca" * 2, delay=[0, 60] * 5)  # the shards take turns
    assert (backlogs(queue), backlogs(queue, 1)) == ([("a", 5), ("b", 3), ("c", 2)], [("a", 5)])
    with pytest.raises(GroupNotFound):
        call(queue, tenants.largest, b"missing", 1)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_paused_tenant_is_listed_last_if_it_has_no_backlog(shards: int) -> None:
    queue = QueueWorld().client().queue("q", shards=shards)
    produce(queue, "bc")
    for tenant in "ac":
        call(queue, tenants.pause, tenant, 60)
    assert (backlogs(queue), backlogs(queue, 2)) == ([("b", 1), ("c", 1), ("a", 0)], [("b", 1), ("c", 1)])
    call(queue, tenants.resume, "a")
    assert backlogs(queue) == [("b", 1), ("c", 1)]


@pytest.mark.source_only
def test_a_purge_takes_the_waiting_messages_of_one_tenant_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_MAX", 2)
    queue = QueueWorld().client().queue("q")
    produce(queue, "aaabaaa", delay=[0, 0, 60, 0, 0, 0, 0], group_key=[None] * 4 + ["key"] * 3)
    (running,) = queue.now(queue.consume())
    assert call(queue, tenants.purge, DEFAULT, b"a") == 5
    assert len(queue.client.sent_operations(PURGE)) >= 3
    queue.now(queue.ack(running))
    assert backlogs(queue) == [("b", 1)]


def test_a_pause_ends_by_itself_and_wakes_a_consumer() -> None:
    world = QueueWorld()
    queue = world.client().queue("q", shards=2)
    produce(queue, "aab")
    call(queue, tenants.pause, "a", 3)
    call(queue, tenants.pause, "a", 1)
    assert [message.tenant for message in queue.now(queue.consume(most=9))] == ["b"]
    assert [bool(one["paused_until"]) for one in call(queue, tenants.largest, DEFAULT, 9).values()] == [True, False]
    waiting = queue.consume(timeout=9)
    world.run(2.4)
    assert not waiting.is_done
    world.run(0.3)
    assert [message.tenant for message in waiting.result()] == ["a"]


def test_a_new_leader_ends_a_pause() -> None:
    world = QueueWorld()
    queue = world.client().queue("q")
    produce(queue, "a")
    call(queue, tenants.pause, "a", 10)
    old = world.leader_address("q/0")
    world.kill(next(row.name for row in world.table.nodes if row.networks[0][1].client == old))
    waiting = queue.consume(timeout=20)
    world.run(8)
    assert not waiting.is_done
    world.run(3)
    assert len(waiting.result()) == 1


def test_a_pause_without_an_end_lasts_until_its_own_resume() -> None:
    queue = QueueWorld().client().queue("q")
    queue.declare()
    call(queue, tenants.pause, "a", None)
    produce(queue, "a")
    call(queue, tenants.resume, ...)
    waiting = queue.consume(timeout=9)
    queue.client.world.run(1)
    assert not waiting.is_done
    call(queue, tenants.resume, "a")
    assert len(waiting.result()) == 1
    with pytest.raises(InvalidArgument, match="give a tenant"):
        call(queue, tenants.pause, ..., 1)
