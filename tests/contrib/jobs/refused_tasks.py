"""A project whose store refuses tasks for some reason. It exits with 0 if that rolls their SQL transactions back."""

import tempfile
from contextlib import suppress
from datetime import timedelta
from importlib import import_module

import django
import pytest
from django.conf import settings
from django.db import connection, transaction
from django.utils import timezone

import gimmal
from gimmal.testing import LocalCluster

tasks = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")


def count_rows():
    with connection.cursor() as sql:
        return sql.execute("select count(*) from users").fetchone()[0]


def sign_up(task, *names, before_commit=lambda: None):
    with transaction.atomic(), connection.cursor() as sql:
        for name in names:
            sql.execute("insert into users values ('someone')")
            task.enqueue(name)
        before_commit()


def check_refused(error, task, *names):
    before = count_rows()
    with pytest.raises(error):
        sign_up(task, *names)
    assert count_rows() == before, f"{error.__name__} came after the commit"


def fill(db):
    with suppress(gimmal.OutOfMemory):
        while True:
            db.queue("backlog").produce(bytes(200_000))
    with suppress(gimmal.OutOfMemory):
        while True:
            db.queue("backlog").produce(bytes(100))


with LocalCluster(1, partitions=4, auth=True, max_memory="32mb") as cluster, tempfile.TemporaryDirectory() as directory:

    def backend(name, produce, **job):
        key = cluster.new_key_file(name, read=["*"], write=["*"], consume=["*"], produce=[produce])
        options = {"NAME": name, "URL": f"gimmal://{cluster.seeds}?key_file={key}&timeout=30", "JOB": job}
        return {"BACKEND": "gimmal.contrib.django.tasks.GimmalBackend", "OPTIONS": options}

    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/site.db"}},
        TASKS={
            "default": backend("site", "*"),
            "short": backend("short", "*", max_length=3),
            "forbidden": backend("forbidden", "other"),
        },
        USE_TZ=True,
    )
    django.setup()
    connection.cursor().execute("create table users (name text)")

    @tasks.task
    def welcome(name):
        pass

    with cluster.connect(timeout=30) as db:
        check_refused(gimmal.PermissionDenied, welcome.using(backend="forbidden"), "Ada")
        check_refused(gimmal.TooLarge, welcome, "x" * 8 * 2**20)
        check_refused(gimmal.InvalidArgument, welcome.using(run_after=timezone.now() + timedelta(days=365_000)), "Ada")

        short = welcome.using(backend="short")
        sign_up(short, "Ada")
        check_refused(gimmal.QueueFull, short, "Ben", "Cy", "Di")
        sign_up(short, "Ben", "Cy")
        check_refused(gimmal.QueueFull, short, "Di")
        assert db.queue("short.default").stats()["pending"] == 3

        sign_up(welcome, "Ada", before_commit=lambda: fill(db))
        check_refused(gimmal.OutOfMemory, welcome, "Ben")
        assert db.queue("site.default").stats()["pending"] == 1
