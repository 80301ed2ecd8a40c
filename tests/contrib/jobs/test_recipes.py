"""The files of `docs/how-to/jobs-with-frameworks.md` have the effect that the page promises, in a real worker."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import gimmal
from tests.contrib.jobs.postgres import running_postgres
from tests.doc_pages import ROOT, blocks_of
from tests.integration.waiting import wait_until
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.slow

REST_OF_THE_SETTINGS = """
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.sqlite"}}
"""
USE_THE_SITE = """
import time, accounts, prices
from django.core.management import call_command

call_command("migrate", verbosity=0)
accounts.sign_up("ada")
result = prices.total.using(queue_name="mail").enqueue([2, 3])
while not (result.is_finished and accounts.User.objects.get().is_active):
    time.sleep(0.1)
    result.refresh()
assert result.return_value == 5
"""
SIGN_UP_AND_DIE = """
import os, psycopg, with_outbox

sql = psycopg.connect(autocommit=True)
sql.execute(f"create table users (name text); {with_outbox.SCHEMA}")
with_outbox.sign_up(sql, "ada")
with sql.transaction():
    with_outbox.sign_up(sql, "never committed")
    os._exit(0)
"""
FAIL_THE_FIRST_COMMIT = """
create sequence commits minvalue 0;
create function fail_once() returns trigger language plpgsql as $$
    begin perform 1 / nextval('commits'); return null; end $$;
create constraint trigger fail after delete on outbox initially deferred for each row execute function fail_once();
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for block in blocks_of((ROOT / "docs/how-to/jobs-with-frameworks.md").read_text(encoding="utf-8")):
        if block.file:
            rest = REST_OF_THE_SETTINGS if block.file == "settings.py" else ""
            (tmp_path / block.file).write_text(block.text + rest, encoding="utf-8")
    return tmp_path


def take_notes(project: Path, kind: str) -> list[Any]:
    file = project / f"{kind}.jsonl"
    notes = list(map(json.loads, file.read_text(encoding="utf-8").splitlines()))
    file.unlink()
    return notes


def wait_for_completed(queue: gimmal.Queue[Any], count: int) -> None:
    wait_until(lambda: queue.stats()["completed"] == count, "the jobs are completed", every_s=0.1)


def test_the_django_site_runs_its_job_and_its_task(project: Path, gimmal_store: str) -> None:
    variables = {"DJANGO_SETTINGS_MODULE": "settings"}
    with (
        Worker(project, gimmal_store, "accounts", **variables),
        Worker(project, gimmal_store, "gimmal.contrib.django.tasks", "--only", "mail", **variables),
    ):
        command = [sys.executable, "-m", "django", "shell", "--pythonpath=.", "--command", USE_THE_SITE]
        subprocess.run(command, cwd=project, env={**os.environ, **variables}, check=True, timeout=90)


def test_the_recipes_work_together(project: Path, gimmal_store: str) -> None:
    db, arguments = gimmal.shared(), ("tests.contrib.jobs.recipe_jobs", "--concurrency", "1")
    variables = {"DATABASE_URL": "postgresql+psycopg://", "SENTRY_DSN": "http://key@127.0.0.1:1/1"}
    with (
        running_postgres() as postgres,
        Worker(project, gimmal_store, *arguments, **variables, **postgres.variables) as worker,
    ):
        worker.wait_for("process ready")
        for name in ("serve", "serve_async"):
            db.queue("shop.send").produce({"name": name})
            wait_for_completed(db.queue(f"shop.{name}"), 1)
            check_notes(project, f"shop.{name}")

        with postgres.connect() as connection:
            connection.execute("create table visits (page text)")
        visits = db.queue("shop.record_visit")
        visits.produce({"page": "/"})
        wait_for_completed(visits, 1)
        postgres.control("restart")
        second = visits.produce({"page": "/cart"})
        wait_for_completed(visits, 2)
        assert visits.get(second).attempts == 1
        assert postgres.value_of("select array_agg(page order by page) from visits") == ["/", "/cart"]
        assert worker.stop() == 0
        assert take_notes(project, "pool") == ["closed"]


def test_the_outbox_neither_loses_nor_doubles_a_job(project: Path, gimmal_store: str) -> None:
    welcome = gimmal.shared().queue("shop.welcome", max_length=1)
    welcome.produce({"name": "fills the queue"})
    with running_postgres() as postgres, postgres.connect() as connection:
        command = [sys.executable, "-c", f"import sys; sys.path.insert(0, '.'){SIGN_UP_AND_DIE}"]
        subprocess.run(command, cwd=project, env=os.environ | postgres.variables, check=True)
        connection.execute(FAIL_THE_FIRST_COMMIT)
        with Worker(project, gimmal_store, "with_outbox", "--only=relay", **postgres.variables) as worker:
            worker.wait_for("raised QueueFull")
            welcome.update(max_length=0)
            worker.wait_for("raised DivisionByZero")
            wait_until(lambda: not postgres.value_of("select count(*) from outbox"), "the outbox is empty", every_s=0.2)
    assert [one.payload["name"] for one in welcome.peek()] == ["fills the queue", "ada"]


def check_notes(project: Path, job: str) -> None:
    """A job has failed for the user ada, and then one without a user has run in the same thread or task."""
    error, text = take_notes(project, "sentry")
    assert error["exception"]["values"][-1]["type"] == "KeyError"
    assert (error["user"], error["tags"]["job"]) == ({"id": "ada"}, job)
    assert (text["message"], text.get("user")) == ("served", None)

    traces = take_notes(project, "trace")
    assert traces == take_notes(project, "sender")
    assert len(set(traces)) == 2

    lines = take_notes(project, "structlog")
    assert [(line["job"], line["attempt"], line.get("user")) for line in lines] == [(job, 1, "ada"), (job, 1, None)]

    assert take_notes(project, "flask") == [["shop", "ada"], ["shop", None]]
    assert take_notes(project, "teardown") == ["ada"]
