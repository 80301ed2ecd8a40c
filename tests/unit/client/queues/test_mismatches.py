"""A payload that does not fit its type becomes a dead letter at once, and the consume continues."""

import pytest

from gimmal.client.queues.consume import consume_any
from tests.harness.cluster.queue_world import VALUES, QueueWorld, payloads

NUMBERS = VALUES.typed(list[int])


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("most", [1, 10, 200])
def test_a_consume_returns_the_messages_behind_them(shards: int, most: int) -> None:
    world = QueueWorld()
    queue = world.client().queue("numbers", shards=shards)
    queue.client.values = NUMBERS
    wrong = [[*range(place), "x"] for place in range(40)]  # each has another error, and so a command of its own
    queue.now(queue.produce_many([*wrong, [7]]))
    found = []
    for _ in range(2):
        running = queue.consume(most=most)
        world.run(3.0)
        found += payloads(running.result())
    assert (found, queue.counts()) == ([[7]], (0, 1, 0, 40))


def test_a_consume_goes_on_waiting() -> None:
    world = QueueWorld()
    queue = world.client().queue("numbers")
    queue.client.values = NUMBERS
    running = queue.consume(timeout=30.0)
    for payload in ("x", [7]):
        assert not running.is_done
        queue.now(queue.produce(payload, group_key="same"))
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
    world.run(0.5)
    (message,) = running.result()
    assert (message.payload, typed.counts(), other.counts()) == ("y", (0, 0, 1, 1), (0, 1, 1, 0))
