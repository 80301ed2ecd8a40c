"""Jobs and tasks of a Django project on PostgreSQL. `test_django.py` runs this file in a process of its own."""

import os
import re
import subprocess
import sys
import unittest
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import django
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection as sql, transaction
from django.test import TestCase, override_settings
from django.utils.safestring import SafeString

import gimmal
from gimmal.contrib.django import tasks as backend
from gimmal.testing import LocalCluster
from tests.contrib.jobs.postgres import Postgres, running_postgres
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker.workers import Worker

os.environ["DJANGO_SETTINGS_MODULE"] = "tests.contrib.jobs.shop_settings"
django.setup()

from tests.contrib.jobs import shop  # noqa: E402 - its model needs the setup

DEFAULT_CONCURRENCY = 4
PID = "select pg_backend_pid()"
BLOCKED = "select count(*) from pg_locks where not granted"


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with running_postgres() as server:
        os.environ.update(server.variables)
        with server.connect() as connection:
            connection.execute("create table shop_order (id integer primary key)")
        yield server


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """The address of a node, with a key that covers only the prefixes of the apps."""
    prefixes = [f"{name}.*" for name in ("probes", "tasks", "patient", "hasty", "brief")]
    with LocalCluster(nodes=1, partitions=4, auth=True) as cluster:
        key = cluster.new_key_file("shop", read=prefixes, write=prefixes, produce=prefixes, consume=prefixes)
        os.environ["GIMMAL_URL"] = url = f"gimmal://{cluster.seeds}?key_file={key}"
        with gimmal.shared():
            yield url


def run(job: gimmal.Job[..., Any], argument: str) -> Any:
    return job.result(job.enqueue(argument), PATIENCE_S)


def ttls_of(prefix: str) -> list[float]:
    db = gimmal.shared()
    return [db.ttl(key) for key in db.scan(prefix)]


def finished(result: Any) -> Any:
    wait_until(lambda: result.refresh() or result.is_finished, "the task has finished", 2 * PATIENCE_S, every_s=0.1)
    return result


@pytest.mark.parametrize("api", ["App", "django.tasks"])
def test_all_complete_while_postgres_restarts_and_a_node_is_killed(
    api: str, postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kinds, target = (shop.JOBS, shop.__name__) if api == "App" else (shop.TASKS, backend.__name__)
    with LocalCluster(nodes=3) as cluster, postgres.connect() as connection:
        monkeypatch.setenv("GIMMAL_URL", url := f"gimmal://{cluster.seeds}")
        connection.execute("truncate shop_order")
        connection.execute("begin; lock table shop_order")  # so the faults meet jobs in the middle of a query
        with gimmal.shared(), Worker(tmp_path, url, target) as worker:
            sent = [(kind, kind.enqueue(number)) for number, kind in enumerate(kinds * 3)]
            limit = DEFAULT_CONCURRENCY + (api == "App")  # only `async` jobs need the one more
            wait_until(lambda: postgres.value_of(BLOCKED) >= limit, "all threads wait", 2 * PATIENCE_S, every_s=0.2)
            cluster.kill(cluster.leader_of_queue("shop.kind_0" if api == "App" else "tasks.default"))
            postgres.control("stop")
            connection.close()
            sent += [(kind, kind.enqueue(number)) for number, kind in enumerate(kinds, len(sent))]
            worker.wait_for("Is the server running")
            postgres.control("start")
            if api == "App":
                wait_until(lambda: all(job.status(one).state == "completed" for job, one in sent), "done", every_s=0.5)
            else:
                assert {finished(result).status for _, result in sent} == {"SUCCESSFUL"}
            assert postgres.value_of("select count(*) from shop_order") == len(sent) == 120
            assert max(map(int, re.findall(r"open connections: (\d+)", worker.log))) == limit


def test_the_example_completes_its_orders(postgres: Postgres, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "examples.django_jobs"]
    output = subprocess.check_output(command, env={**os.environ, "GIMMAL_URL": f"gimmal://{tmp_path}"}, text=True)
    assert re.fullmatch(r"closed [1-9]\d* connections of the workers\n20 orders are packed and billed\n", output)


@pytest.mark.usefixtures("worker")
class TestConnections:
    @pytest.fixture(scope="class", params=["0", "600"])
    @staticmethod
    def max_age(request: pytest.FixtureRequest) -> str:
        return str(request.param)

    @pytest.fixture(scope="class")
    @staticmethod
    def worker(max_age: str, postgres: Postgres, url: str, tmp_path_factory: Any) -> Iterator[Worker]:
        arguments = f"{shop.__name__}:probes", "--concurrency", "1"
        with Worker(tmp_path_factory.mktemp("worker"), url, *arguments, CONN_MAX_AGE=max_age) as worker:
            worker.wait_for("process ready")
            yield worker

    @pytest.mark.parametrize("job", [shop.query, shop.query_async, shop.query_behind_a_decorator], ids=repr)
    def test_a_connection_lasts_as_long_as_the_settings_say(self, job: Any, max_age: str, postgres: Postgres) -> None:
        first, second = run(job, PID), run(job, PID)
        assert (first == second) == (max_age == "600")
        if max_age == "0":
            count = f"select count(*) from pg_stat_activity where pid = {second}"
            wait_until(lambda: not postgres.value_of(count), "the idle worker has no connection")

    @pytest.mark.parametrize("job", [shop.query, shop.query_async], ids=repr)
    def test_a_broken_one_is_replaced_although_an_async_job_always_runs(self, job: Any, tmp_path: Path) -> None:
        other = shop.pause.enqueue(str(file := tmp_path / "paused"))
        wait_until(file.exists, "the other job runs")
        with pytest.raises(gimmal.JobFailed, match="OperationalError"):
            run(job, "select pg_terminate_backend(pg_backend_pid())")
        assert run(job, "select 7") == 7
        file.unlink()
        shop.pause.result(other, PATIENCE_S)

    def test_a_cursor_outlasts_other_jobs(self, postgres: Postgres, tmp_path: Path) -> None:
        with postgres.connect() as connection:
            connection.execute("truncate shop_order; insert into shop_order values (1), (2), (3)")
        reader = shop.iterate.enqueue(str(file := tmp_path / "paused"))
        wait_until(file.exists, "the cursor is open")
        run(shop.query_async, PID)
        with pytest.raises(gimmal.JobFailed, match="ProgrammingError"):
            run(shop.query_async, "nonsense")
        file.unlink()
        assert shop.iterate.result(reader, PATIENCE_S) == [1, 2, 3]

    def test_a_slow_query_holds_up_no_job_without_queries(self, postgres: Postgres, tmp_path: Path) -> None:
        with postgres.connect() as connection:
            connection.execute("select pg_advisory_lock(1)")
            slow = shop.query_async.enqueue("select pg_advisory_xact_lock(1)")
            wait_until(lambda: postgres.value_of(BLOCKED), "the query waits")
            other = shop.pause.enqueue(str(file := tmp_path / "paused"))
            wait_until(file.exists, "the other job runs")
            file.unlink()
            shop.pause.result(other, PATIENCE_S)
        shop.query_async.result(slow, PATIENCE_S)


def test_a_process_is_replaced_if_the_thread_of_async_queries_hangs(url: str, tmp_path: Path) -> None:
    with Worker(tmp_path, url, f"{shop.__name__}:probes") as worker:
        worker.wait_for(f"process cannot continue: job hang {shop.hang.enqueue()} hangs")


@pytest.mark.usefixtures("url")
class TestTasks:
    def test_a_result_follows_its_task(self) -> None:
        seen = []

        def receive(task_result: Any, **_: object) -> None:
            seen.append((task_result.status, shop.divide.get_result(task_result.id).status))
            raise RuntimeError("this does not affect the task")

        for name in ("task_enqueued", "task_started", "task_finished"):
            getattr(shop.tasks.signals, name).connect(receive)
        result = shop.divide.enqueue(6, b=3)
        assert backend.app.drain() == 1
        for name in ("task_enqueued", "task_started", "task_finished"):
            getattr(shop.tasks.signals, name).disconnect(receive)
        assert seen == [("READY", "READY"), ("RUNNING", "RUNNING"), ("SUCCESSFUL", "RUNNING")]
        result = shop.divide.get_result(result.id)
        assert (result.return_value, result.args, result.kwargs, result.attempts) == (2, [6], {"b": 3}, 1)
        assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
        for wrong in (
            "",
            "default:7",
            "default::y",
            "default:x:y",
            "other:0-1:y",
            result.id[:-1],
            result.id + "0" * 100_000,
        ):
            with pytest.raises(shop.tasks.exceptions.TaskResultDoesNotExist):
                shop.divide.get_result(wrong)

    @pytest.mark.parametrize("zone", [UTC, None])
    def test_priority_and_run_after_decide_when_a_task_runs(self, zone: Any) -> None:
        with override_settings(USE_TZ=bool(zone)):
            later = shop.divide.using(run_after=datetime.now(zone) + timedelta(hours=1)).enqueue(1)
            results = [shop.divide.using(priority=one).enqueue(1) for one in (-100, -1, 0, 1, 2, 10, 100)]
            assert backend.app.drain() == len(results)
            assert sorted(results, key=lambda result: finished(result).started_at) == results[::-1]
            assert shop.divide.get_result(later.id).status == "READY"

    def test_a_task_is_sent_when_its_transaction_commits(self, postgres: Postgres) -> None:
        with transaction.atomic():
            result = shop.divide.enqueue(6, 3)
            with transaction.atomic():
                shop.divide.enqueue(1, 0)
                transaction.set_rollback(True)
            assert backend.app.drain() == 0
            assert shop.divide.get_result(result.id).status == "READY"
        assert backend.app.drain() == 1
        found = shop.divide.get_result(result.id)
        assert (found.id, found.return_value) == (result.id, 2)

    @pytest.mark.parametrize("rolled_back", [None, "default", "archive"])
    def test_a_task_waits_for_all_databases(self, rolled_back: str | None, postgres: Postgres) -> None:
        with transaction.atomic("archive"):
            with transaction.atomic():
                shop.divide.enqueue(6, 3)
                transaction.set_rollback(rolled_back == "default")
            assert backend.app.drain() == 0
            transaction.set_rollback(rolled_back == "archive", "archive")
        assert backend.app.drain() == (0 if rolled_back else 1)

    def test_a_task_can_end_before_any_worker_has_seen_it(self, postgres: Postgres) -> None:
        with transaction.atomic():
            result = shop.divide.enqueue(1)
        queue = backend.app.db.queue("tasks.default")
        queue.nack(queue.consume(), requeue=False)
        assert shop.divide.get_result(result.id).status == "FAILED"

    def test_a_task_is_sent_at_once_if_django_will_not_commit(self, postgres: Postgres) -> None:
        def create_an_order() -> None:
            with transaction.atomic():
                shop.Order.objects.create(id=777)
                shop.execute.enqueue("select id from shop_order where id = 777")  # it fails without the row
            assert backend.app.drain() == 1

        case = type("Case", (TestCase,), {"runTest": staticmethod(create_an_order)})
        assert unittest.TextTestRunner().run(unittest.TestSuite([case()])).wasSuccessful()
        transaction.set_autocommit(False)
        create_an_order()
        sql.close()

    @pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
    @pytest.mark.parametrize("divisor", [1, 0])
    def test_only_the_result_stays(self, block: Any, divisor: int, postgres: Postgres) -> None:
        task = shop.divide.using(backend="brief")
        backend.brief.db.delete_prefix("brief.")
        with block():
            result = task.enqueue(1, divisor)
        with pytest.raises(gimmal.QueueFull), block():
            task.enqueue(2)
        with suppress(gimmal.Reject):
            backend.brief.drain()
        assert task.get_result(result.id).status == ("SUCCESSFUL" if divisor else "FAILED")
        assert len(ttls_of("brief.")) == (1 if block is nullcontext else 2), "the result, and the link to it"
        with transaction.atomic():
            task.enqueue(3)
            transaction.set_rollback(True)
        assert all(0 < ttl <= 300 for ttl in ttls_of("brief."))

    def test_a_task_of_the_previous_release_runs_and_keeps_its_id(self) -> None:
        using = {"priority": 0, "queue_name": "default", "run_after": None}
        record = {"token": "t", "path": shop.divide.module_path, "using": using, "args": [6], "kwargs": {"b": 3}}
        record |= {"enqueued_at": datetime.now(UTC), "errors": [], "worker_ids": []}
        job_id = backend.app.db.queue("tasks.default").produce({"record": record})
        backend.app.drain()
        found = shop.divide.get_result(old_id := f"default:{job_id.rpartition('-')[0]}:t")
        assert (found.id, found.return_value) == (old_id, 2)

    def test_a_task_runs_once_if_its_outcome_has_no_room(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with LocalCluster(nodes=1, partitions=4, max_memory="1mb") as cluster:
            monkeypatch.setenv("GIMMAL_URL", url := f"gimmal://{cluster.seeds}")
            with gimmal.shared() as db, Worker(tmp_path, url, backend.__name__) as worker:
                failed = finished(shop.fill_the_store.enqueue(0))
                assert failed.status == "FAILED"
                assert failed.finished_at >= failed.enqueued_at
                db.delete_prefix("filler:")
                result = shop.fill_the_store.enqueue(1)
                worker.wait_for("waits for room")
                db.delete_prefix("filler:")
                assert finished(result).status == "SUCCESSFUL"
                assert worker.log.count("the task runs") == 2

    def test_nothing_but_a_task_runs(self, tmp_path: Path) -> None:
        record = {"path": "os.rmdir", "args": [str(tmp_path)], "kwargs": {}}
        backend.app.db.queue("tasks.default").produce({"record": record})
        with pytest.raises(gimmal.Reject, match="rmdir is not a task"):
            backend.app.drain()

    @pytest.mark.parametrize(
        "params",
        [
            {},
            {"OPTIONS": {"NAME": "shop", "RETRIES": 3}},
            {"OPTIONS": {"NAME": "shop", "JOB": {"unique": True}}},
            {"OPTIONS": {"NAME": "shop"}, "QUEUES": []},
        ],
    )
    def test_settings_that_cannot_be_honoured_are_refused(self, params: dict[str, Any]) -> None:
        with pytest.raises(ImproperlyConfigured):
            backend.GimmalBackend("default", params)

    def test_only_outages_are_retried_by_default(self, postgres: Postgres, url: str, tmp_path: Path) -> None:
        with Worker(tmp_path, url, backend.__name__):
            for result, text in (
                (shop.divide.enqueue(1, 0), "a / b"),
                (shop.execute.enqueue("select pg_cancel_backend(pg_backend_pid()), pg_sleep(9)"), "OperationalError"),
                (shop.fail_once.enqueue("exit"), "SystemExit"),
            ):
                assert (finished(result).status, result.attempts) == ("FAILED", 1)
                (error,) = result.errors
                assert text in error.traceback
            for how in ("store", "retry", "snooze", "crash"):
                result = finished(shop.fail_once.enqueue(SafeString(how)))
                assert result.return_value == [2, result.id]

    def test_max_attempts_applies_to_all_errors(self, url: str, tmp_path: Path) -> None:
        with Worker(tmp_path, url, f"{backend.__name__}:patient"):
            result = finished(shop.divide.using(backend="patient").enqueue(1, 0))
            changing = finished(shop.take_last.using(backend="patient").enqueue([1, 2, 3]))
        assert [error.traceback.split()[-1] for error in changing.errors] == ["3"] * 3, "each has the same arguments"
        assert [error.exception_class for error in result.errors] == [ZeroDivisionError] * 3

    def test_a_task_fails_at_its_time_limit(self, url: str, tmp_path: Path) -> None:
        with Worker(tmp_path, url, f"{backend.__name__}:hasty"):
            result = finished(shop.fail_once.using(backend="hasty").enqueue("hang"))
        (error,) = result.errors
        assert (result.status, error.exception_class) == ("FAILED", gimmal.JobFailed)
        assert "time limit" in error.traceback
        assert max(ttls_of("hasty.")) <= 300
