"""When the gateway publishes a message a second time, and what it replies if the outcome stays unknown."""

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from gimmal.errors import GimmalError, NoRoute, OperationTimeout, mark_leader_change
from gimmal.gateway.connection import Connection
from gimmal.gateway.context import CommandContext
from gimmal.gateway.outages import may_be_applied
from gimmal.gateway.outcomes import Publication
from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.talking import connect, raw, requests

pytestmark = pytest.mark.slow

TIMEOUT = OperationTimeout("no reply", maybe_applied=True)
FAILOVER = OperationTimeout("its leader was replaced", maybe_applied=True)
mark_leader_change(FAILOVER)
NOT_SENT = NoRoute("nothing was sent")


@pytest.mark.parametrize(
    ("attempts", "is_plain", "outcome"),
    [
        ([2], True, 2),
        ([FAILOVER, 2], True, 2),
        ([TIMEOUT], True, "unknown"),
        ([NOT_SENT], True, "not sent"),
        ([FAILOVER, FAILOVER], True, "unknown"),
        ([FAILOVER, NOT_SENT], True, "unknown"),
        ([NOT_SENT, 2], False, 2),
        ([FAILOVER, NOT_SENT, 2], False, 2),
        ([TIMEOUT], False, 0),
    ],
)
def test_only_a_failover_repeats_a_message_and_only_once(attempts, is_plain, outcome):
    """`attempts` has the outcome of each call that the gateway has to make."""
    remaining = attempts.copy()

    async def run(call: object) -> int:
        if isinstance(outcome := remaining.pop(0), GimmalError):
            raise outcome
        return outcome

    commands = SimpleNamespace(one=lambda _: SimpleNamespace())
    low_level = SimpleNamespace(commands=commands, values=SimpleNamespace(encode=bytes))
    connection = SimpleNamespace(run=run, shared=SimpleNamespace(low_level=low_level), protocol=2, database_number=0)
    connection.input_ended = asyncio.Event()
    context = CommandContext(cast(Connection, connection), is_plain=is_plain, watched={})
    try:
        found = asyncio.run(context._publish(Publication(b"bus", b"hello")))
    except GimmalError as error:
        found = "unknown" if may_be_applied(error) else "not sent"
    assert found == outcome
    assert not remaining


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, partitions=4, network_faults=False) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def port(cluster: LocalCluster) -> Iterator[int]:
    with gateway(cluster.seeds) as port:
        yield port


def _next_number(subscriber: Any) -> int:
    message = subscriber.get_message(timeout=60)
    assert message is not None, "a message is lost"
    return int(message["data"])


@pytest.mark.parametrize(("fault", "is_script"), [("pause", False), ("kill", False), ("pause", True)])
def test_a_failover_loses_no_message_and_keeps_the_order(
    cluster: LocalCluster, port: int, fault: str, is_script: bool
) -> None:
    with connect(port) as client, client.pubsub() as subscriber:
        subscriber.subscribe("bus")
        assert subscriber.get_message(timeout=60)["type"] == "subscribe"
        client.publish("bus", 0)
        assert _next_number(subscriber) == 0
        getattr(cluster, fault)(leader := cluster.leader_of("bus"))
        pipeline = client.pipeline(transaction=False)
        for number in (1, 2, 3):
            if is_script:
                pipeline.eval("return redis.call('publish', 'bus', ARGV[1])", 0, number)
            else:
                pipeline.publish("bus", number)
        assert pipeline.execute() == [1, 1, 1]
        assert [_next_number(subscriber) for _ in range(3)] == [1, 2, 3]
    cluster.restart(leader)
    cluster.wait_healthy()


def test_the_message_of_a_block_arrives_after_a_failover_that_outlasts_the_timeout(cluster: LocalCluster) -> None:
    """The subscriber stays connected, so it would wait for ever, as for the result of a task of Celery."""
    with gateway(cluster.seeds, "--timeout=2") as port, connect(port) as client, client.pubsub() as subscriber:
        subscriber.subscribe("bus")
        assert subscriber.get_message(timeout=60)["type"] == "subscribe"
        client.pipeline().publish("bus", 0).execute()
        assert _next_number(subscriber) == 0
        leader = cluster.leader_of("bus")
        voter = "n1" if leader != "n1" else "n2"
        cluster.pause(voter)
        cluster.pause(leader)
        with raw(port) as publisher, publisher.makefile() as replies:
            publisher.sendall(requests("MULTI; PUBLISH bus 1; EXEC"))
            assert subscriber.get_message(timeout=4) is None
            cluster.resume(voter)
            assert [replies.readline().strip() for _ in range(4)] == ["+OK", "+QUEUED", "*1", ":1"]
        assert _next_number(subscriber) == 1
    cluster.restart(leader)
    cluster.wait_healthy()
