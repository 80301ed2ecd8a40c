"""A payload that does not fit its type waits for another consumer, and the consume continues."""

import pytest

from gimmal.client.queues.consume import consume_any
from tests.harness.cluster.queue_world import VALUES, QueueWorld, payloads
from tests.harness.counts import Counts

pytestmark = pytest.mark.slow

NUMBERS = VALUES.typed(list[int])


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("most", [1, 10, 200])
def test_a_consume_returns_the_messages_behind_them(shards: int, most: int) -> None:
    world = QueueWorld()
    queue = world.client().queue("numbers", shards=shards)
    queue.client.values = NUMBERS
    wrong = ["x"] * 40
    queue.now(queue.produce_many([*wrong, [7]]))
    found = []
    for _ in range(2):
        running = queue.consume(most=most)
        world.run(3.0)
        found += payloads(running.result())
    assert (found, queue.counts()) == ([[7]], Counts(pending=40, in_progress=1))


def test_an_old_consumer_leaves_all_retries_and_the_order_of_a_group_key_to_a_new_one() -> None:
    world = QueueWorld()
    old, new = (world.client().queue("numbers", max_attempts=1, backoff=0) for _ in range(2))
    old.client.values = NUMBERS
    new.now(new.produce_many(["x", [7]], group_key="same"))
    running = old.consume(timeout=10.0)
    world.run(30.0)
    (message,) = new.now(new.consume())
    assert (running.result(), message.payload, message.retry_count) == ([], "x", 0)
    assert message.attempts < 10


def test_a_payload_that_fits_no_consumer_becomes_a_dead_letter_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.client.queues.consume._MISMATCH_PAUSE_MAX_MS", 10)
    world = QueueWorld()
    queue = world.client().queue("numbers", max_attempts=2, backoff=0)
    queue.client.values = NUMBERS
    queue.now(queue.produce("x"))
    queue.consume(timeout=5.0)
    world.run(5.0)
    assert queue.counts() == Counts(dead_letter=1)


def test_a_consume_returns_although_such_messages_keep_coming(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.client.queues.consume._SKIPS_FOR_S", 0.0)
    queue = QueueWorld().client().queue("numbers")
    queue.client.values = NUMBERS
    queue.now(queue.produce_many(["x", "x", [7]]))
    assert queue.now(queue.consume()) == []


def test_a_consume_goes_on_waiting() -> None:
    world = QueueWorld()
    queue = world.client().queue("numbers")
    queue.client.values = NUMBERS
    running = queue.consume(timeout=30.0)
    for payload in ("x", [7]):
        assert not running.is_done
        queue.now(queue.produce(payload))
    assert payloads(running.result()) == [[7]]


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_consume_of_several_queues_delivers_the_other_message_once(*, is_waiting: bool) -> None:
    world = QueueWorld()
    client = world.client()
    typed, other = client.queue("{a}typed"), client.queue("{a}other")
    for queue in (typed, other):
        queue.now(queue.produce([1]))
        queue.now(queue.ack(*queue.now(queue.consume())))
    sources = [(typed.shards, NUMBERS), (other.shards, VALUES)]
    flow = consume_any(sources, consumer_id="me", group="default", timeout=30.0 * is_waiting)
    running = typed.begin(flow, extra_s=30.0) if is_waiting else None
    world.run(0.5)
    typed.produce("x")
    other.now(other.produce("y"))
    running = running or typed.begin(flow)
    world.run(2.0)
    (message,) = running.result()
    assert (message.payload, typed.counts(), other.counts()) == (
        "y",
        Counts(pending=1, completed=1),
        Counts(in_progress=1, completed=1),
    )


def test_the_mismatch_is_the_last_error_but_no_failure() -> None:
    queue = QueueWorld().client().queue("numbers", max_attempts=1)
    queue.client.values = NUMBERS
    message_id = queue.now(queue.produce("x"))
    queue.now(queue.consume())
    assert queue.now(queue.stats())["delayed"] == 1
    assert "TypeMismatch" in queue.now(queue.get(message_id)).last_error
