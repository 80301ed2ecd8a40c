"""What a client sends while it waits at queues that have never had a producer."""

import pytest

from tests.harness.cluster.queue_world import QueueWorld


def commands_in_20_s(queue_count: int) -> int:
    world = QueueWorld()
    client = world.client()
    for number in range(queue_count):
        client.queue(f"kind{number}").consume(timeout=600)
    world.run(5)
    client.requests.clear()
    world.run(20)
    return len(client.sent_commands())


@pytest.mark.slow
def test_five_times_as_many_idle_queues_cost_hardly_more() -> None:
    assert commands_in_20_s(100) < 2 * commands_in_20_s(20)
