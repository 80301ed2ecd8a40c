"""What a queue keeps of a handler's exception, and the commands that show, retry and delete one message."""

from collections.abc import Iterator

import pytest

import gimmal
from gimmal import cli
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until


@pytest.fixture
def queue(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Queue]:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        queue = db.queue("{failed}", backoff=600, backoff_max=600)
        yield queue
        queue.delete()


def fail_with(queue: gimmal.Queue, error: Exception) -> gimmal.MessageInfo:
    def descend(password: str, depth: int = 40) -> None:
        if depth % 2:
            descend(password, depth - 1)
        if depth:
            descend(password, depth=depth - 1)
        raise error

    job = queue.produce("hunter2")
    consumer = queue.start_consumer(descend)
    wait_until(lambda: queue.get(job).last_error, "the handler has failed")
    consumer.stop()
    return queue.get(job)


@pytest.mark.parametrize("error", [KeyError("email"), ValueError("é" * 5_000), gimmal.Reject("no"), gimmal.Retry()])
def test_a_failure_keeps_its_innermost_frames_without_variables(queue: gimmal.Queue, error: Exception) -> None:
    failed = fail_with(queue, error)
    assert failed.last_error
    assert f"{type(error).__name__}: {error}".startswith(failed.last_error)
    assert failed.traceback.endswith("in descend\n    raise error")
    assert 1 < failed.traceback.count(__file__) <= 6
    assert "hunter2" not in failed.traceback


def test_a_wrapped_error_keeps_its_text_and_the_line_that_raised(queue: gimmal.Queue) -> None:
    with pytest.raises(ZeroDivisionError) as inner:
        divmod(1, 0)
    outer = RuntimeError("no price")
    outer.__cause__ = ExceptionGroup("tasks", [inner.value])
    failed = fail_with(queue, outer)
    assert failed.last_error == "RuntimeError: no price"
    assert failed.traceback.endswith(f"divmod(1, 0)\nZeroDivisionError: {inner.value}")


def test_an_error_may_be_its_own_cause(queue: gimmal.Queue) -> None:
    error = KeyError("email")
    error.__cause__ = error
    assert fail_with(queue, error).traceback.endswith("raise error")


def test_the_command_line_shows_retries_and_deletes_one_message(
    queue: gimmal.Queue, gimmal_cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(command: str, *words: str, status: int = 0) -> str:
        assert cli.main(["queue", command, queue.name, *words, "--seeds", gimmal_cluster.seeds]) == status
        return capsys.readouterr().out

    delayed, dead = fail_with(queue, KeyError("email")).id, fail_with(queue, gimmal.Reject("no")).id
    assert "KeyError: 'email'" in run("peek")
    assert "raise error" in run("get", delayed)
    assert "raise error" in run("dead-letters", "--json")
    assert "retrying     1\n" in run("stats")
    run("delete-dead-letter", dead.replace("0-", "1-"), status=1)
    for command, job in {"retry": delayed, "delete-dead-letter": dead}.items():
        assert (run(command, job), run(command, job, status=1)) == ("1\n", "0\n")
    assert (queue.get(delayed).state, queue.dead_letters()) == ("waiting", [])


def test_each_state_has_one_word(
    queue: gimmal.Queue, gimmal_cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def table(*words: str) -> list[list[str]]:
        cli.main([*words, "--seeds", gimmal_cluster.seeds])
        return [line.split() for line in capsys.readouterr().out.splitlines()]

    dead = fail_with(queue, gimmal.Reject("no"))
    assert dead.state == queue.dead_letters()[0].status == gimmal.MessageStatus.FAILED
    ids = {"retrying": fail_with(queue, KeyError()).id, "running": queue.produce(1)}
    queue.consume()
    ids |= {"waiting": queue.produce(2), "delayed": queue.produce(3, delay=7_200)}
    for state, message_id in ids.items():
        assert queue.get(message_id).state == state
        assert [(one.id, one.status) for one in queue.peek(status=state)] == [(message_id, state)]
    assert {state: message_id for message_id, state, *_ in table("queue", "peek", queue.name)[1:]} == ids
    heading, *rows = table("queues")
    (row,) = (row for row in rows if queue.name in row)
    for counts in dict(zip(heading, row, strict=True)), dict(table("queue", "stats", queue.name)):
        assert counts.items() >= dict.fromkeys([*ids, "dead"], "1").items()
