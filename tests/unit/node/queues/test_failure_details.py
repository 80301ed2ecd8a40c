"""A full backlog whose messages all fail stays within `max_memory`."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.message import DROPPED_TEXT, FRAMES_HEADING
from gimmal.store.queues.peek import GET_MESSAGE
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.wire import limits
from tests.harness.cluster.data_planes import ONE
from tests.harness.cluster.replicated_queue import NOTHING, SHARD, ReplicatedQueue
from tests.harness.commands import nack_command, set_many_command

pytestmark = pytest.mark.slow

LIMIT_BYTES = 60_000
FAILURES = limits.FAILURES_MAX + 2


def fail_all(queue: ReplicatedQueue, batch: int, size_bytes: int, frames: int = 0) -> None:
    """Let all messages become dead letters, with other names and texts each time."""
    while queue.stats()["pending"]:
        text = (b"%d" % queue.requests).ljust(size_bytes)
        client, deliveries = queue.held(queue.consume(most=batch, consumer=b"worker " + text))
        text += FRAMES_HEADING + text * frames if frames else b""
        queue.planes.call(
            queue.leader,
            *[nack_command(SHARD, b"default", client, (one,), delay_ms=0, reason=text) for one in deliveries],
        )


@pytest.mark.parametrize("frames", [0, 3])
def test_a_full_backlog_that_fails_leaves_room_for_writes(frames: int) -> None:
    queue = ReplicatedQueue(max_memory_bytes=LIMIT_BYTES, max_attempts=FAILURES)
    while type(queue.produce(bytes(200))) is tuple:
        pass
    count = queue.stats()["pending"]
    fail_all(queue, count, 200, frames)
    queue.wait(0.1)
    assert 0.85 * LIMIT_BYTES < int(queue.planes["n2"].status()["memory_bytes"]) < LIMIT_BYTES
    queue.planes.call("n1", set_many_command((b"result", ONE)))
    assert b"result" in queue.planes.replica("n1", b"result").engine.keys.records
    letters = queue.call(DEAD_LETTERS, b"default", 0, 1_000)
    assert [(retries, failures[-1][2]) for *_, retries, failures in letters] == [(FAILURES, DROPPED_TEXT)] * count


def test_jobs_that_fail_as_they_arrive_fit_also_with_tracebacks() -> None:
    def capacity(frames: int) -> int:
        queue = ReplicatedQueue("n1", max_memory_bytes=4 * LIMIT_BYTES, max_attempts=2)
        while type(queue.produce(bytes(100))) is tuple:
            fail_all(queue, 1, 10, frames)
        return queue.stats()["dead_letter"]

    assert 0.985 < capacity(frames=66) / capacity(frames=0) < 1


def test_tracebacks_have_their_share_beside_a_backlog_and_get_it_back() -> None:
    def keeps_frames() -> bool:
        (number,) = queue.produce(b"job")
        fail_all(queue, 1, 10, frames=40)
        *_, text = queue.call(GET_MESSAGE, b"default", number)
        return FRAMES_HEADING in text

    queue = ReplicatedQueue(max_memory_bytes=LIMIT_BYTES, max_attempts=1)
    for _ in range(30):
        queue.produce(bytes(600), delay_ms=600_000)
    assert int(queue.planes["n1"].status()["memory_bytes"]) > LIMIT_BYTES / 2
    assert keeps_frames()
    queue.fail_over()
    assert not keeps_frames()
    queue.call(queue_commands.REDRIVE, b"default", 2)
    queue.call(queue_commands.ACK, b"default", *queue.held(queue.consume(most=2)))
    assert keeps_frames()


def test_a_node_with_room_stores_all_details() -> None:
    queue = ReplicatedQueue(max_memory_bytes=LIMIT_BYTES, max_attempts=2)
    queue.produce(b"job")
    fail_all(queue, 1_000, 1)
    ((*_, failures),) = queue.call(DEAD_LETTERS, b"default", 0, 1)
    assert [(consumer, text) for consumer, _, text, _ in failures] == [(b"worker 0", b"0"), (b"worker 1", b"1")]


@pytest.mark.parametrize(("code", "retry"), [(queue_commands.REVOKE, (True, 0)), (queue_commands.PASS_ON, 0)])
def test_the_other_commands_with_a_text_drop_it_too(code: int, retry: object) -> None:
    queue = ReplicatedQueue(max_memory_bytes=LIMIT_BYTES)
    while type(queue.produce(bytes(200))) is tuple:
        pass
    client, deliveries = queue.held(queue.consume(most=100))
    queue.call(code, b"default", client, deliveries, retry, bytes(200))
    (number, _), *_ = deliveries
    assert queue.call(GET_MESSAGE, b"default", number) == ("waiting", 1, DROPPED_TEXT)


@pytest.mark.source_only
def test_a_failing_replay_pauses_on_a_full_node_and_one_that_succeeds_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REPLAYED_MAX", 4)
    queue = ReplicatedQueue("n1", max_memory_bytes=LIMIT_BYTES, max_attempts=1, retention_ms=3_600_000, log_only=1)
    while type(queue.produce(bytes(300))) is tuple:
        pass
    count = queue.stats()["pending"]
    while queue.got(request := queue.consume(most=3)) != NOTHING:
        queue.call(queue_commands.NACK, b"default", *queue.held(request), (True, 0), b"")
    assert int(queue.planes["n1"].status()["memory_bytes"]) < LIMIT_BYTES
    assert any("replay paused" in text for _, text in queue.planes["n1"].log_lines())
    queue.call(queue_commands.REDRIVE, b"default", 1_000)
    while queue.got(request) != NOTHING:
        queue.call(queue_commands.ACK, b"default", *queue.held(request))
        request = queue.consume(most=3)
    assert queue.stats()["completed"] == count
