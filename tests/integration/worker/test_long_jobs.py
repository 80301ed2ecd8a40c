"""Checkpoints, cancelling and `on_dead` with real workers."""

import asyncio
import shlex
from pathlib import Path

import pytest

import gimmal
from gimmal.worker.deaths import DeathNotices
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker import exports
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.slow


def test_a_job_outlasts_a_deployment_and_its_time_limit_until_it_is_cancelled(
    gimmal_store: str, tmp_path: Path
) -> None:
    db, ids = exports.app.db, {job: job.enqueue() for job in (exports.plain, exports.coroutine)}

    def done() -> list[int]:
        return [job.progress(job_id).get("done", 0) for job, job_id in ids.items()]

    with Worker(tmp_path, gimmal_store, exports.__name__) as worker:
        wait_until(lambda: min(done()) > 55, "both have run for longer than their time limit")
        assert worker.stop() == 0
    assert worker.log.count("cleaned up") == worker.log.count("has stopped at a checkpoint") == 2
    before = done()
    assert [db.llen(f"exports.{job.name}") for job in ids] == before
    with Worker(tmp_path, gimmal_store, exports.__name__) as worker:
        wait_until(lambda: min(done()) > max(before), "both continue")
        rows = {job.name: job.cancel(job_id) and db.llen(f"exports.{job.name}") for job, job_id in ids.items()}
        worker.wait_for(r"job \S+ \S+ is cancelled", 2)
        assert worker.stop() == 0
    assert "lease" not in worker.log
    for name, count in rows.items():
        assert db.lrange(f"exports.{name}", 0, -1) == list(range(count))


def test_on_dead_follows_a_crash(gimmal_store: str, tmp_path: Path) -> None:
    db, job_id = exports.app.db, exports.crash.enqueue()
    with Worker(tmp_path, gimmal_store, exports.__name__) as worker:
        worker.wait_for(r"job mourn \S+ completed")
        assert worker.stop() == 0
    assert db.lrange("exports.dead", 0, -1) == [job_id]


@pytest.mark.parametrize(
    ("tenant", "options", "wanted"),
    [
        ("acme", {}, "acme"),
        (b"\xff", {}, b"\xff"),
        (None, {}, None),
        ("acme", {"tenant": "operators"}, "operators"),
        ("acme", {"tenant": None}, None),
    ],
)
def test_on_dead_has_the_tenant_of_the_dead_job_unless_it_has_its_own(gimmal_store, tenant, options, wanted) -> None:
    app, seen = gimmal.App("hooks"), []
    suspend = app.job(lambda: seen.append(app.message.tenant), name="suspend")
    deliver = app.job(lambda: 1 / 0, name="deliver", on_dead=suspend.using(**options))
    deliver.using(tenant=tenant).enqueue()
    with pytest.raises(ZeroDivisionError):
        app.drain()
    deliver.queue.pause(tenant="acme")
    app.drain()
    assert seen == [wanted]


def test_a_worker_without_on_dead_keeps_the_notices_and_names_the_command_that_deletes_them(
    gimmal_store: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with await stays.db_async(), asyncio.timeout(PATIENCE_S):
            while "gimmal queue delete" not in caplog.text:
                await notices.declare()
                await asyncio.sleep(0.1)

    stays, canary = gimmal.App("video"), gimmal.App("video")
    notices = DeathNotices(stays.job(lambda: None, name="encode")._definition, 0)
    canary.job(lambda: 1 / 0, name="encode", on_dead=canary.job(lambda: None, name="mourn")).enqueue()
    with pytest.raises(ZeroDivisionError):
        canary.drain()
    canary.db.close()
    asyncio.run(main())
    *_, name = shlex.split(caplog.messages[-1].partition("run: ")[2])
    assert stays.db.queue(name).stats()["pending"] == 1
    stays.db.queue(name).delete()
    assert not any(".deaths" in queue.name for queue in stays.db.queues())


def test_only_sigterm_ends_a_job_at_a_checkpoint_that_stores_nothing(gimmal_store: str, tmp_path: Path) -> None:
    exports.cancellable.enqueue()
    with Worker(tmp_path, gimmal_store, exports.__name__, "--max-jobs", "1") as worker:
        worker.wait_for("goes on")
        exports.short.enqueue()
        worker.wait_for("process stopping")
        worker.wait_for("goes on", worker.log.count("goes on") + 3)
        assert "delivery 2" not in worker.log
        assert worker.stop() == 0
    assert "has stopped at a checkpoint" in worker.log
