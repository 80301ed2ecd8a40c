"""`peek` across shards, groups and replies of limited size."""

from typing import Any

import pytest

from gimmal.client.deliveries import MessageStatus
from gimmal.client.queues import peek
from gimmal.errors import GroupNotFound, InvalidArgument, QueueNotFound
from gimmal.store.queues.peek import PEEK
from gimmal.wire import limits
from tests.harness.cluster.queue_world import VALUES, Handle, QueueWorld, payloads
from tests.harness.counts import Counts

pytestmark = pytest.mark.slow


@pytest.fixture
def queue() -> Handle:
    return QueueWorld().client().queue("q", shards=3)


def peeked(queue: Handle, status: str | None = None, limit: int = 100, group: bytes = b"default") -> Any:
    return queue.now(queue.begin(peek.peek(queue.shards, group, peek.state_of(status), limit, VALUES.decode)))


def test_the_messages_of_all_shards_are_merged(queue: Handle) -> None:
    queue.now(queue.produce("held"))
    (held,) = queue.now(queue.consume())
    for number in range(6):
        queue.now(queue.produce(f"in {60 - number}", delay=60 - number, dedup_id=f"d{number}"))
        queue.now(queue.produce(number, dedup_id=f"p{number}"))
    messages = peeked(queue)
    assert payloads(messages) == [*range(6), *(f"in {seconds}" for seconds in range(55, 61)), "held"]
    assert len({message.id[0] for message in messages[:6]}) > 1, "several shards"
    assert payloads(peeked(queue, limit=2)) == [0, 1]
    (delayed,) = peeked(queue, "delayed", 1)
    assert (delayed.status, delayed.due_at - delayed.created_at) == (MessageStatus.DELAYED, pytest.approx(55))
    (flying,) = peeked(queue, MessageStatus.IN_PROGRESS)
    assert (flying.id, flying.consumer, flying.attempts, flying.due_at) == (held.id, "me", 1, None)
    assert queue.counts() == Counts(pending=6, in_progress=1)


def delay_two(queue: Handle, retry_s: int) -> None:
    queue.now(queue.produce("failed"))
    (failed,) = queue.now(queue.consume())
    queue.now(queue.nack(failed, delay_ms=1_000 * retry_s))
    queue.now(queue.produce("put off", delay=60))


@pytest.mark.parametrize("retry_s", [30, 90])
def test_delayed_and_retrying_messages_do_not_hide_each_other(queue: Handle, retry_s: int) -> None:
    delay_two(queue, retry_s)
    assert [payloads(peeked(queue, status, 1)) for status in ("retrying", "delayed")] == [["failed"], ["put off"]]


def test_large_payloads_take_several_replies(queue: Handle) -> None:
    for number in range(3):
        queue.now(queue.produce(bytes([number]) * (limits.GRANT_BYTES_MAX // 2), group_key="one shard"))
    assert [message.payload[0] for message in peeked(queue)] == [0, 1, 2]
    assert len(queue.client.sent_operations(PEEK)) == 3 + 1


def test_a_peek_creates_nothing(queue: Handle) -> None:
    with pytest.raises(QueueNotFound):
        peeked(queue)
    queue.declare()
    assert peeked(queue) == []
    with pytest.raises(GroupNotFound):
        peeked(queue, group=b"other")


@pytest.mark.parametrize("status", ["pending", MessageStatus.FAILED, 0, []])
def test_another_status_is_refused(status: object) -> None:
    with pytest.raises(InvalidArgument, match="waiting, delayed, retrying, running"):
        peek.state_of(status)
