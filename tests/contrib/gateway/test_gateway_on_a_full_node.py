"""Redis clients that take jobs can write on a full node, and others cannot."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from uuid import uuid4

import pytest
import redis
import rq

from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.talking import connect
from tests.integration.full_node import MEMORY_BYTES, RESULT, fill, small_node
from tests.integration.waiting import wait_until

SCRIPT = "redis.call(unpack(ARGV, 2)); return redis.call('set', KEYS[1], ARGV[1])"


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with small_node() as url, gateway(url, "--spread=0") as port:
        for number in (0, 1):
            with connect(port, db=number) as client:
                client.rpush("wait", *range(20))
                client.zadd("due", {str(job): job for job in range(20)})
                client.xgroup_create("events", "workers", mkstream=True)
                client.xadd("events", {"job": 1})
        fill(url)
        yield port


@pytest.fixture(params=[0, 1], ids=["spread", "one partition"])
def client(port: int, request: pytest.FixtureRequest) -> Iterator[Any]:
    with connect(port, db=request.param) as client:
        yield client


@pytest.mark.parametrize(
    "take", ["lpop wait", "rpoplpush wait held", "zpopmin due", "zrem due 9", "lrem wait 1 9", "ltrim wait 1 -1"]
)
def test_a_script_that_takes_a_job_may_write(client: Any, take: str) -> None:
    assert client.eval(SCRIPT, 1, uuid4().hex, RESULT, *take.split())


@pytest.mark.parametrize("take", ["lpop empty", "zrem due missing"])
def test_a_script_that_finds_no_job_may_not(client: Any, take: str) -> None:
    with pytest.raises(redis.OutOfMemoryError):
        client.eval(SCRIPT, 1, uuid4().hex, RESULT, *take.split())


def test_a_block_may_end_a_job_but_not_add_to_a_capped_list(client: Any) -> None:
    assert client.pipeline().set(uuid4().hex, RESULT).zrem("due", 10).execute() == [True, 1]
    with pytest.raises(redis.OutOfMemoryError):
        client.pipeline().lpush("log", RESULT).ltrim("log", 0, 99).execute()


def test_a_connection_may_write_a_little_after_a_pop(client: Any) -> None:
    assert client.blpop("wait", 1)
    assert client.set(uuid4().hex, RESULT)
    with pytest.raises(redis.OutOfMemoryError):
        client.set(uuid4().hex, 5 * RESULT)


def test_consumers_may_work_off_a_stream_to_which_nobody_may_add(client):
    with pytest.raises(redis.OutOfMemoryError):
        client.xadd("events", {"job": RESULT})
    ((_, [(entry_id, _)]),) = client.xreadgroup("workers", "new", {"events": ">"})
    assert client.set(uuid4().hex, RESULT)
    assert (client.xack("events", "workers", entry_id), client.xdel("events", entry_id)) == (1, 1)


def test_a_new_database_can_be_read_although_its_layout_cannot_be_stored(port: int) -> None:
    with connect(port, db=2) as client:
        assert client.get("a") is None


def test_each_command_of_a_pipeline_is_accepted_or_refused_as_if_alone(client: Any) -> None:
    pipeline = client.pipeline(transaction=False).zrem("due", 11).set(uuid4().hex, RESULT).exists("due").get("none")
    removed, refused, *read = pipeline.execute(raise_on_error=False)
    assert (removed, type(refused), read) == (1, redis.OutOfMemoryError, [1, None])


@pytest.mark.slow
def test_a_worker_of_rq_waits_while_its_results_fill_the_node() -> None:
    with small_node() as url, gateway(url) as port, redis.Redis(port=port) as client:
        client.set("ballast", bytes(MEMORY_BYTES * 88 // 100))
        queue = rq.Queue(connection=client)
        for _ in range(10):
            queue.enqueue("os.urandom", MEMORY_BYTES // 80, result_ttl=3_600)
        command = [sys.executable, "-m", "rq.cli", "worker", "--quiet", "--url", f"redis://127.0.0.1:{port}"]
        with subprocess.Popen(command) as worker:
            try:
                finished = queue.finished_job_registry
                wait_until(lambda: finished.count >= 4, "the results have nearly filled the node")
                with suppress(subprocess.TimeoutExpired):
                    worker.wait(2.0)
                assert finished.count < 10
                assert client.set("login", 1)
                client.pexpire("ballast", 1)
                wait_until(lambda: finished.count == 10 or worker.poll() is not None, "all jobs have ended")
                assert (finished.count, worker.poll()) == (10, None)
            finally:
                worker.kill()


@pytest.mark.slow
def test_a_backlog_of_rq_without_results_drains_on_a_nearly_full_node() -> None:
    with small_node() as url, gateway(url) as port, redis.Redis(port=port) as client:
        client.rpush("rq:queue:mail", "one", "two")
        client.set("sessions", bytes(MEMORY_BYTES * 98 // 100))
        assert client.blpop(["rq:queue:mail"], 1)
        client.zadd("rq:finished:mail", {"one": 1})
        assert client.blpop(["rq:queue:mail"], 1) is None
