"""To its clients, an outage of the cluster looks like one of Redis, or like a slow command."""

import select
import time
from contextlib import ExitStack

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.outage_workers import Workers
from tests.contrib.gateway.talking import assert_replies, connect, raw, requests
from tests.integration.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TIMEOUT_S = 1


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, partitions=4, data_dir=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def port(cluster):
    with gateway(cluster.seeds, f"--timeout={TIMEOUT_S}") as port:
        yield port


def restart(cluster, port):
    cluster.start("n1")
    cluster.wait_healthy()
    with connect(port) as client:
        client.pipeline(transaction=False).time().exists("a").execute()  # waits for the gateway to notice


def assert_silent(*connections):
    assert not select.select(connections, [], [], 3 * TIMEOUT_S)[0]


def test_a_command_that_was_not_applied_is_the_last_of_its_connection(cluster, port):
    cluster.kill("n1")
    assert_replies(port, "GET a", "-LOADING...")
    assert_replies(port, "MULTI; INCR a; EXEC", "+OK|+QUEUED|-LOADING...")
    assert_replies(port, "PING; STRLEN a; PING", "+PONG|-LOADING...")
    restart(cluster, port)
    assert_replies(port, "GET a", "$-1")


def test_a_pipeline_that_has_begun_waits_for_the_end_of_the_outage(cluster, port):
    """After any error of its connection, redis-py would repeat the whole pipeline."""
    cluster.kill("n1")
    assert_replies(port, "GET a", "-LOADING...")
    with raw(port) as connection, connection.makefile("rb") as replies:
        connection.sendall(requests("TIME; INCR piped; INCR piped"))
        assert len([replies.readline() for _ in range(5)]) == 5
        assert_silent(connection)
        restart(cluster, port)
        assert [replies.readline(), replies.readline()] == [b":1\r\n", b":2\r\n"]


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_write_with_an_unknown_outcome_waits_for_it(cluster, is_killed):
    commands = ["INCR plain", "MULTI; INCR block; EXEC", "RPOP list", "; ".join(["INCR batch"] * 4)]
    with gateway(cluster.seeds, "--timeout=3") as port, connect(port) as client, ExitStack() as stack:
        connections = [stack.enter_context(raw(port)) for _ in commands]
        client.flushdb()
        client.rpush("list", 7, 8)
        time.sleep(1)  # the lease of the layout ends, so the next command renews it for all that follow
        client.get("plain")
        cluster.pause("n1")
        for connection, command in zip(connections, commands, strict=True):
            connection.sendall(requests(f"TIME; {command}"))  # so that it also waits if it comes too late to be sent
        time.sleep(4)
        if is_killed:
            cluster.restart("n1")
        else:
            cluster.resume("n1")
        for connection, expected in zip(connections, [":1", "+OK +QUEUED *1 :1", "$1 8", ":1 :2 :3 :4"], strict=True):
            with connection.makefile() as replies:
                assert len([replies.readline() for _ in range(5)]) == 5
                assert [replies.readline().strip() for _ in expected.split()] == expected.split()
        assert (client.mget("plain", "block", "batch"), client.llen("list")) == ([b"1", b"1", b"4"], 1)


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "in the middle of a write"])
def test_workers_continue_after_an_outage(cluster, tmp_path, full, report, is_busy):
    count = (150 if full else 30) if is_busy else 1
    with gateway(cluster.seeds, is_patient=False) as port, ExitStack() as stack:
        assert_replies(port, "FLUSHALL", "+OK")
        workers = Workers(stack, port, tmp_path)
        workers.send(0, count)
        workers.start()
        wait_until(lambda: all(workers.done().values()), "each worker has begun", 120)
        if is_busy:
            workers.send(count, 2 * count)
            cluster.pause("n1")  # so that it dies with unanswered writes
        time.sleep(1)
        cluster.kill("n1")
        time.sleep(30 if full else 7)
        restart(cluster, port)
        workers.send(-1, 0)
        wait_until(lambda: workers.exited() or all(-1 in done for done in workers.done().values()), "jobs run", 120)
        assert not workers.exited()
        counts = {kind: len(done) for kind, done in workers.done().items()}
        report(f"runs of {1 + count * (1 + is_busy)} jobs: {counts}")
