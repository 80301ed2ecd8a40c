"""A periodic job runs only at its times, also after a deployment has removed it or changed its rule."""

import asyncio

import pytest

import gimmal
from gimmal.worker import stale_runs
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.slow

YEARLY = {"cron": "0 0 1 1 *"}


@pytest.fixture
def db(gimmal_cluster):
    with gimmal_cluster.connect() as client:
        yield client


@pytest.fixture
def deploy(gimmal_cluster, request):
    """Return a function that does what a worker with or without the job does at its start, and after some minutes."""
    name = f"app{abs(hash(request.node.name))}"

    def run(rule):
        app = gimmal.App(name, url=gimmal_cluster.seeds)

        async def start():
            async with await app.db_async() as client:
                if rule is None:
                    await stale_runs.end_removed_schedules(client, name, ())
                else:
                    job = app.periodic(**rule, name="bill", max_length=9)(lambda month=0: None)
                    await stale_runs.set_schedule(job._definition)

        asyncio.run(start())
        return f"{name}.bill.periodic"

    return run


def with_a_run(db, deploy):
    queue = db.queue(deploy({"every": 1}))
    queue.produce({"month": 7})
    wait_until(lambda: queue.stats()["pending"] > 1, "the schedule has fired")
    return queue


def payloads(queue):
    return [message.payload for message in queue.peek()]


def test_a_job_that_returns_with_another_rule_has_no_run_of_the_old_one(db, deploy):
    queue = with_a_run(db, deploy)
    deploy(YEARLY)
    assert payloads(queue) == [{"month": 7}]


def test_a_run_waits_for_workers_that_were_only_down(db, deploy):
    queue = with_a_run(db, deploy)
    deploy({"every": 1})
    assert {} in payloads(queue)
    queue.delete()


def test_a_run_stays_if_the_new_rule_has_its_time_too(db, deploy):
    queue = with_a_run(db, deploy)
    due = {message.id for message in queue.peek()}
    deploy({"every": 0.5})
    assert due <= {message.id for message in queue.peek()}
    queue.delete()


@pytest.mark.parametrize("case", ["removed", "recent", "has a worker"])
def test_workers_end_the_schedule_of_a_job_that_nobody_runs(db, deploy, monkeypatch, case):
    queue = with_a_run(db, deploy)
    if case != "recent":
        monkeypatch.setattr(stale_runs, "UNATTENDED_S", 0.0)
    if case == "has a worker":
        assert queue.consume()
    deploy(None)
    assert (list(queue.schedules()), {} in payloads(queue)) == (([], False) if case == "removed" else (["bill"], True))
    assert {"month": 7} in payloads(queue) or case == "has a worker"
    queue.delete()


def test_a_late_run_expires(db, deploy):
    queue = db.queue(deploy({"every": 0.5, "expires": 0.1}))
    wait_until(lambda: queue.stats()["expired"], "a run has expired")
    queue.delete()
