"""The entry that makes a dead letter also produces a notice, if a worker has asked for that."""

from typing import Any

import pytest

from gimmal.store.queues.commands import ACK, DECLARE, NACK, PRODUCE_FOR_TENANTS, PURGE, REVOKE
from gimmal.store.queues.declaring import COLLECT_DEATHS
from gimmal.store.queues.peek import RETRY
from gimmal.store.queues.shard_keys import notices_key
from gimmal.store.queues.tenant_commands import LIST_TENANTS, PAUSE_TENANT
from gimmal.wire import limits
from gimmal.wire.codec import unpack_tree
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.replicated_queue import ANNA, BEN, SHARD, ReplicatedQueue
from tests.harness.commands import consume_command

GROUP, NOTICES = b"default", notices_key(SHARD)


def with_notices(max_memory_bytes: int | None = None, **settings: int) -> ReplicatedQueue:
    queue = ReplicatedQueue("n1", "n2", "n3", max_memory_bytes=max_memory_bytes, **settings)
    queue.planes.call(queue.leader, (DECLARE, NOTICES, given_of()))
    queue.planes.call(queue.leader, (COLLECT_DEATHS, NOTICES, True))
    return queue


def ask(queue: ReplicatedQueue, wait_ms: int = 0) -> int:
    command = consume_command(NOTICES, GROUP, (BEN, b"Ben"), request=1, count=9, wait_ms=wait_ms)
    (request,) = queue.planes.send(queue.leader, command, milliseconds_left=60_000)
    queue.planes.settle()
    return request


def notices_of(queue: ReplicatedQueue, request: int) -> list[Any]:
    return list(map(unpack_tree, queue.got(request)))


def fail(queue: ReplicatedQueue, text: bytes, code: int = NACK) -> None:
    queue.call(code, GROUP, *queue.held(queue.consume()), (True, 0), text)


@pytest.mark.parametrize("cause", ["nack", "revoke", "lease", "crash"])
def test_each_kind_of_death_wakes_a_waiting_consumer(cause: str) -> None:
    queue = with_notices(max_attempts=1, max_lost_consumers=1, lease_ms=100 if cause == "lease" else 60_000)
    (number,), request = queue.produce(b"video"), ask(queue, limits.WAIT_MS_MAX)
    if cause in ("nack", "revoke"):
        fail(queue, b"no", NACK if cause == "nack" else REVOKE)
    else:
        queue.consume(ANNA)
        queue.wait(0.2 if cause == "lease" else 15.0, BEN)
    assert [(dead, payload) for dead, _, payload in notices_of(queue, request)] == [(number, b"video")]


def test_each_death_has_a_notice_and_no_other_failure() -> None:
    queue = with_notices(max_attempts=2)
    (number,) = queue.produce(b"video")
    for text in (b"first", b"second"):
        fail(queue, b"retried")
        fail(queue, text)
        queue.call(RETRY, GROUP, number)
    queue.fail_over()
    assert notices_of(queue, ask(queue)) == [(number, b"first", b"video"), (number, b"second", b"video")]


@pytest.mark.parametrize(("level", "tenants"), [(9, []), (10, [b"acme"])])
def test_a_notice_has_the_tenant_of_its_job_whatever_happens_to_that_tenant(level: int, tenants: list[bytes]) -> None:
    queue = with_notices(max_attempts=1, level=level)
    (number,) = queue.call(PRODUCE_FOR_TENANTS, (0, 0, 0, (b"acme",)), ((b"video", b"", b""),))
    fail(queue, b"no")
    assert queue.call(PAUSE_TENANT, b"acme", 60_000) is None
    assert queue.call(PURGE, GROUP, b"acme") == (0, 0)
    queue.fail_over()
    (listed,) = queue.planes.call(queue.leader, (LIST_TENANTS, NOTICES, GROUP, 9, ()))
    assert [tenant for tenant, _, _ in listed] == tenants
    assert notices_of(queue, ask(queue)) == [(number, b"no", b"video")], "workers of 0.10.0 expect this form"


def test_a_queue_gets_no_notices_by_its_name_alone() -> None:
    queue = with_notices(max_attempts=1)
    queue.planes.call(queue.leader, (COLLECT_DEATHS, NOTICES, False))
    queue.planes.call(queue.leader, (DECLARE, NOTICES, given_of()))
    queue.produce(b"video")
    fail(queue, b"no")
    assert notices_of(queue, ask(queue)) == []


def test_a_consumer_can_delete_no_other_queue() -> None:
    assert with_notices().call(COLLECT_DEATHS, False) == Refusal.INVALID


@pytest.mark.slow
def test_a_notice_is_never_too_large_for_a_snapshot() -> None:
    queue = with_notices(max_attempts=1)
    (number,) = queue.produce(bytes(limits.VALUE_BYTES_MAX))
    fail(queue, b"no")
    assert notices_of(queue, ask(queue)) == [(number, b"no", b"")]


@pytest.mark.slow
@pytest.mark.parametrize("size", [3_000, 30_000])
def test_a_backlog_dies_no_faster_than_its_notices_fit(size: int) -> None:
    queue = with_notices(1_000_000, max_attempts=1)
    queue.produce(*[bytes(size)] * (650_000 // size))
    while queue.got(request := queue.consume(wait_ms=0, credit=256)):
        queue.call(NACK, GROUP, *queue.held(request), (True, 0), b"no")
    assert len(queue.produce(b"producers go on")) == 1
    waiting = queue.consume()
    queue.planes.call(queue.leader, (ACK, NOTICES, GROUP, BEN, queue.deliveries(ask(queue))))
    queue.wait(0.5, ANNA)
    assert queue.got(waiting) == [bytes(size)]


def test_a_nearly_full_node_delivers_large_jobs_while_none_has_died() -> None:
    queue = with_notices(1_000_000)
    queue.produce(*[bytes(87_000)] * 10)
    assert len(queue.got(queue.consume(most=4, credit=256))) == 4


def test_a_request_that_only_prefetches_holds_up_no_free_slot() -> None:
    queue = with_notices(1_000_000)
    queue.produce(*[bytes(87_000)] * 10)
    prefetching = queue.consume(most=0, credit=4)
    assert queue.got(queue.consume(BEN)) == [bytes(87_000)]
    assert queue.got(prefetching) == []
