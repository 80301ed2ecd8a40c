"""Tenants and followed logs with real nodes: each way to produce, jobs, a local store, a failover and a backup."""

import asyncio

import pytest

import gimmal
from gimmal.testing import LocalCluster

pytestmark = pytest.mark.slow


def payloads(queue, count=99):
    return [message.payload for message in queue.consume_many(count, timeout=30)]


def test_each_way_to_produce_names_the_tenant(gimmal_cluster, gimmal_prefix):
    async def produce():
        async with gimmal_cluster.connect_async() as db:
            queue = db.queue(gimmal_prefix, max_in_flight_per_tenant=1)
            await queue.produce_many(["many"] * 2, tenant="many")
            for _ in range(2):
                await queue.produce("one", tenant=b"one")
                async with db.transaction() as tx:
                    tx.produce(queue, "step", tenant="step")
            for tenant in ("submit", None, "submit", None):
                await queue.submit(tenant, tenant=tenant)
            await queue.flush()

    asyncio.run(produce())
    with gimmal_cluster.connect() as db:
        queue = db.queue(gimmal_prefix)
        assert payloads(queue) == ["many", "one", "step", "submit", None, None]
        (summary,) = [one for one in db.queues() if one.name == gimmal_prefix]
        assert summary.settings["max_in_flight_per_tenant"] == 1
        queue.update(max_in_flight_per_tenant=0)
        assert sorted(payloads(queue)) == ["many", "one", "step", "submit"]
        for wrong, error in (("", gimmal.InvalidArgument), ("x" * 1_025, gimmal.InvalidArgument), (7, TypeError)):
            with pytest.raises(error, match="tenant"):
                queue.produce(1, tenant=wrong)
        with pytest.raises(gimmal.InvalidArgument, match="shards=1"):
            db.queue(f"{gimmal_prefix}wide", shards=2, max_in_flight_per_tenant=1)


@pytest.mark.parametrize("missing", [None, "", b""])
def test_a_missing_tenant_never_stands_for_the_whole_queue(gimmal_cluster, gimmal_prefix, missing):
    async def call_async(name):
        async with gimmal_cluster.connect_async() as client:
            await getattr(client.queue(gimmal_prefix), name)(tenant=missing)

    def assert_refused(name):
        with pytest.raises(gimmal.InvalidArgument, match="tenant"):
            getattr(queue, name)(tenant=missing)
        with pytest.raises(gimmal.InvalidArgument, match="tenant"):
            asyncio.run(call_async(name))

    with gimmal_cluster.connect() as db:
        queue = db.queue(gimmal_prefix)
        queue.produce_many(range(3), tenant=[None, "acme", "globex"])
        assert_refused("pause")
        assert not queue.stats()["paused"]
        queue.pause()
        assert_refused("resume")
        assert queue.stats()["paused"]
        assert_refused("purge")
        assert queue.purge() == 3


def test_jobs_take_turns_and_logs_are_followed_on_a_local_store(tmp_path):
    with gimmal.open(tmp_path / "store") as db:
        app = gimmal.App("chat", url=f"gimmal://{tmp_path / 'store'}")
        job = app.job(lambda who: None, name="answer", max_in_flight_per_tenant=2)
        job.using(tenant="a").enqueue_many([{"who": "a"}] * 5)
        job.using(tenant="b").enqueue("b")
        with db.transaction() as tx:
            job.using(tenant="c").enqueue_in(tx, "c")
        assert [payload["who"] for payload in payloads(job.queue)] == ["a", "b", "c", "a"]
        app.db.close()
        entries = db.follow("log")
        db.rpush("log", 1, offset=0)
        assert next(entries).value == 1


def test_turns_limits_and_ids_outlast_a_failover():
    with LocalCluster(nodes=3) as cluster, cluster.connect(timeout=60) as db:
        queue = db.queue("{t}jobs", max_in_flight_per_tenant=1, lease=600)
        for tenant in "aabbcc":
            queue.produce(tenant, tenant=tenant)
        held, entries = queue.consume(), db.follow("{t}log")
        db.rpush("{t}log", "before")
        assert next(entries).value == "before"
        cluster.kill(cluster.leader_of("{t}log"))
        assert payloads(queue) == ["b", "c"]
        queue.ack(held)
        assert payloads(queue) == ["a"]
        db.rpush("{t}log", "before", "after", offset=0)
        assert next(entries).value == "after"
