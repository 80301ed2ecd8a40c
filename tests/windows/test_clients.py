"""Clients and adapters on Windows: the default event loop, Ctrl-C, time zones, and the refusal of a local store."""

import asyncio
import os
import threading
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

import gimmal
from gimmal.client.low_level import AsyncLowLevelClient, LowLevelClient
from gimmal.security import tls
from tests.integration.stopping import ask_to_stop
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.windows.commands import TEXT, next_line, python

needs_psk = pytest.mark.skipif(not tls.HAS_PSK, reason=tls.NEEDS_PSK)

WAITS = {
    "a call": "db.queue(name).consume(timeout=600)",
    "a call while another thread reads": "db.queue(name).consume(timeout=600)",
    "a subscription": "db.subscribe(name).get()",
    "a consumer": "db.queue(name).start_consumer(print).join()",
    "a lock": "db.lock(name).acquire(timeout=600)",
    "a task": "asyncio.run(consume())",
}
WAITING = """
import asyncio, sys, threading, time, gimmal
db, name, wait = gimmal.connect(timeout=60), sys.argv[1], sys.argv[2]

async def consume():
    async with gimmal.connect_async(timeout=60) as other:
        await other.queue(name).consume(timeout=600)

if "thread" in name:
    db.queue(name + "-other").start_consumer(print)
    time.sleep(1)
threading.Timer(1, print, ["waiting"]).start()
try:
    eval(wait)
except KeyboardInterrupt:
    print("interrupted", db.incr(name + "-count"))
"""
TASKS = """
import os, celery, gimmal.contrib.celery
app = celery.Celery("tasks", broker=os.environ["GIMMAL_URL"], backend=os.environ["GIMMAL_URL"])

@app.task
def add(first, second):
    return first + second
"""
WITH_DJANGO = """
import asyncio, os
from django.conf import settings
from django.core.cache import cache
backend = {"BACKEND": "gimmal.contrib.django.GimmalCache", "LOCATION": os.environ["GIMMAL_URL"]}
settings.configure(CACHES={"default": backend})
cache.set("pages", 3)
print(asyncio.run(cache.aget("pages")))
"""


def test_values_and_schedules_have_their_time_zones(db: gimmal.Client, gimmal_prefix: str) -> None:
    value = [TEXT, b"\r\n\x1a", os.urandom(500_000), datetime(1960, 7, 1, tzinfo=ZoneInfo("Europe/Berlin"))]
    db.set(gimmal_prefix, value)
    assert db.get(gimmal_prefix) == value
    db.queue(gimmal_prefix).schedule("daily", "report", cron="0 9 * * *", timezone="America/New_York")


def test_the_default_event_loop_serves_all_sockets_and_leaves_no_thread(db: gimmal.Client, gimmal_prefix: str) -> None:
    async def main() -> None:
        assert not isinstance(asyncio.get_running_loop(), asyncio.SelectorEventLoop)
        async with gimmal.connect_async(timeout=30) as other, other.subscribe(gimmal_prefix) as news:
            counts = await asyncio.gather(*(other.incr(gimmal_prefix) for _ in range(200)))
            assert sorted(counts) == list(range(1, 201))
            await other.publish(gimmal_prefix, TEXT)
            assert await news.get(timeout=PATIENCE_S) == (gimmal_prefix, TEXT)

    asyncio.run(main())
    wait_until(
        lambda: all(thread.name != "gimmal-readers" for thread in threading.enumerate()), "the thread has exited"
    )


@needs_psk
def test_both_clients_read_directly(db: gimmal.Client, gimmal_prefix: str) -> None:
    async def main() -> None:
        async with asyncio.timeout(PATIENCE_S), gimmal.connect_async() as other:
            while AsyncLowLevelClient(other).direct_reads.answered < 10:
                assert await other.get(gimmal_prefix) == TEXT

    db.set(gimmal_prefix, TEXT)
    reads = LowLevelClient(db).direct_reads
    wait_until(lambda: db.get(gimmal_prefix) == TEXT and reads.answered >= 10, "reads are direct")
    asyncio.run(main())


@pytest.mark.parametrize("wait", WAITS)
def test_ctrl_c_ends_a_wait_and_the_client_stays_usable(wait: str, db: gimmal.Client, gimmal_prefix: str) -> None:
    name = gimmal_prefix + wait.replace(" ", "-")
    with db.lock(name), python("-c", WAITING, name, WAITS[wait]) as process:
        assert next_line(process) == "waiting"
        ask_to_stop(process)
        assert next_line(process) == "interrupted 1"


def test_celery_runs_a_task_in_threads(db: gimmal.Client) -> None:
    Path("tasks.py").write_text(TASKS, encoding="utf-8")
    call = "import tasks; print(tasks.add.delay(2, 3).get(timeout=120))"
    with python("-m", "celery", "-q", "-A", "tasks", "worker", "--pool=threads"), python("-c", call) as caller:
        assert next_line(caller) == "5"


def test_the_cache_of_django_works(db: gimmal.Client) -> None:
    with python("-c", WITH_DJANGO) as process:
        assert next_line(process) == "3"


def test_a_local_store_is_refused_before_it_has_a_folder(tmp_path: Path) -> None:
    with pytest.raises(gimmal.ConfigError, match="docker compose up"):
        gimmal.open(tmp_path / "state")
    assert list(tmp_path.iterdir()) == []
