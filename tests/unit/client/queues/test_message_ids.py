"""What a client learns by the id of a message, and the ids of the messages of transactions."""

import pytest

from gimmal import GimmalError, GroupNotFound, InvalidArgument, MessageInfo, ProducedMessage
from gimmal.client.queues.produce import encode_message
from gimmal.store.queues.peek import FIND_MESSAGES
from gimmal.wire.commands import COMMANDS
from tests.harness.cluster.queue_world import VALUES, Handle, QueueWorld
from tests.harness.cluster.transactions import Steps, keys_in

pytestmark = pytest.mark.slow


def produce(steps: Steps, queue: Handle, payload: int, dedup_id: str | None = None) -> ProducedMessage:
    return steps.buffer.produce(queue.shards, (0, 0, 0), encode_message(VALUES, payload, None, dedup_id))


def test_each_shard_tells_the_state_of_its_messages() -> None:
    queue = QueueWorld().client().queue("q", shards=3)
    assert queue.now(queue.get("0-7")) == MessageInfo("0-7", "unknown", None, None)
    queue.now(queue.produce_many(range(3)))
    failed, *others = queue.now(queue.consume(most=3))
    queue.now(queue.nack(failed, requeue=False, reason=b"no such user"))
    queue.now(queue.ack_many(others))
    assert queue.now(queue.get(failed.id)) == MessageInfo(failed.id, "dead", 1, "no such user")
    assert [queue.now(queue.get(message)).state for message in others] == ["completed"] * 2
    with pytest.raises(GroupNotFound):
        queue.now(queue.get(failed.id, "missing"))


def test_another_queue_refuses_an_id() -> None:
    client = QueueWorld().client()
    own, other = client.queue("q"), client.queue("other")
    message_id = own.now(own.produce("a"))
    assert message_id.endswith("-f500ae27"), "applications store ids, so the suffix of a queue must never change"
    assert other.now(other.produce("b")) != message_id
    other.now(other.consume())
    for call in (other.get, other.cancel, other.ack):
        with pytest.raises(InvalidArgument, match="belongs to another queue than 'other'"):
            other.now(call(message_id))


def test_an_id_without_a_suffix_still_names_its_message() -> None:
    queue = QueueWorld().client().queue("q")
    first, second = (one.rpartition("-")[0] for one in queue.now(queue.produce_many(range(2))))
    assert queue.now(queue.cancel(first))
    queue.now(queue.consume())
    queue.now(queue.ack(second))
    assert [queue.now(queue.get(one)).state for one in (first, second)] == ["cancelled", "completed"]


def test_a_queue_with_a_tag_knows_no_message_of_another_shard() -> None:
    queue = QueueWorld().client().queue("q{tag}")
    assert queue.now(queue.get("1" + queue.now(queue.produce("a"))[1:])).state == "unknown"


def test_the_messages_of_a_transaction_have_their_ids_after_the_commit() -> None:
    client = QueueWorld().client()
    queue, steps = client.queue("q", shards=4), Steps(client).incr(*keys_in(client.world, 0, 7))
    original = queue.now(queue.produce(0, dedup_id="a"))
    results = [produce(steps, queue, payload, dedup_id) for payload, dedup_id in enumerate(["a", "b", None, None])]
    with pytest.raises(InvalidArgument, match="only after"):
        _ = results[0].id
    queue.now(steps.commit())
    assert results[0].id == original
    delivered = {message.payload: message.id for message in queue.now(queue.consume(most=9))}
    assert delivered == {payload: result.id for payload, result in enumerate(results)}


def test_an_id_that_nobody_wants_is_not_looked_up() -> None:
    client = QueueWorld().client()
    client.queue("q").now(Steps(client).produce("q", 1).commit())
    assert not client.sent_operations(FIND_MESSAGES)


def test_a_failed_lookup_does_not_fail_the_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(COMMANDS[FIND_MESSAGES], "level", 99)  # so that the node refuses it
    client = QueueWorld().client()
    queue, steps = client.queue("q"), Steps(client)
    result = produce(steps, queue, 1)
    queue.now(steps.commit())
    assert queue.now(queue.stats())["pending"] == 1
    with pytest.raises(GimmalError, match=r"has committed.*level 99"):
        _ = result.id
