"""The messages of a bulk call have their own options, and share a command."""

from typing import Any

import pytest

from gimmal import InvalidArgument
from gimmal.client.queues import peek
from gimmal.client.queues.outbox import Outbox, Submitted
from gimmal.client.queues.produce import encode_message, encode_messages, options_for_each, produce_many
from gimmal.store.queues.commands import PRODUCING
from gimmal.wire import limits
from tests.harness.cluster.queue_world import VALUES, Handle, QueueWorld

pytestmark = pytest.mark.slow

DELAYS = [0, 60, 60, 0, 3600, 0]
PRIORITIES = [0, 1, 1, 2, 0, 9]
EXPECTED = dict(enumerate(zip(DELAYS, PRIORITIES, strict=True)))


def produce(queue: Handle, **labels: Any) -> list[str]:
    options = options_for_each(len(DELAYS), DELAYS, None, PRIORITIES)
    messages = encode_messages(VALUES, range(len(DELAYS)), None, **labels)
    return list(queue.now(queue.begin(produce_many(queue.shards, options, messages))))


def stored_options(queue: Handle, group: bytes = b"default") -> dict[int, tuple[int, int]]:
    found = queue.now(queue.begin(peek.peek(queue.shards, group, None, 99, VALUES.decode)))
    return {one.payload: (round((one.due_at or one.created_at) - one.created_at), one.priority) for one in found}


@pytest.mark.parametrize("shards", [1, 2])
def test_each_shard_gets_one_command(shards: int) -> None:
    queue = QueueWorld().client().queue("q", shards=shards)
    produce(queue, tenant=[*"abcde", None])
    assert len(queue.client.sent_operations(*PRODUCING)) == shards
    assert stored_options(queue) == EXPECTED


@pytest.mark.source_only
def test_a_leader_that_shortens_a_command_keeps_the_options(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "GROUP_WORK_MAX", 4)
    queue = QueueWorld().client().queue("q", groups=["a", "b"])
    produce(queue)
    assert len(queue.client.sent_operations(*PRODUCING)) == 3
    assert stored_options(queue, b"b") == EXPECTED


def test_a_duplicate_does_not_shift_the_options_of_later_messages() -> None:
    queue = QueueWorld().client().queue("q")
    ids = produce(queue, dedup_id=["a", "a", None, "b", None, "c"])
    assert ids[1] == ids[0]
    assert stored_options(queue) == {payload: options for payload, options in EXPECTED.items() if payload != 1}


def test_submitted_messages_with_different_options_share_a_command() -> None:
    queue, outbox = QueueWorld().client().queue("q"), Outbox("q")
    for payload, options in enumerate(options_for_each(len(DELAYS), DELAYS, None, PRIORITIES)):
        outbox.add(Submitted(queue.shards, options, encode_message(VALUES, payload, None, None), payload, False))
    queue.now(queue.begin(outbox.start_batch()))
    assert (stored_options(queue), len(queue.client.sent_operations(*PRODUCING))) == (EXPECTED, 1)


def test_a_list_needs_a_valid_value_for_each_message() -> None:
    with pytest.raises(InvalidArgument, match="priority needs a value for each of the 2 messages, but has 3"):
        options_for_each(2, 0, None, [1, 2, 3])
    with pytest.raises(InvalidArgument, match="never be delivered"):
        options_for_each(2, [1, 9], 5, 0)
    with pytest.raises(InvalidArgument, match="tenant needs a value for each"):
        encode_messages(VALUES, [1, 2], None, tenant=["a"])
    with pytest.raises(InvalidArgument, match="an id for each message"):
        encode_messages(VALUES, [1, 2], None, dedup_id="ab")
