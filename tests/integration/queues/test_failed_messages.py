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
