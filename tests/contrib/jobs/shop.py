"""A Django project with 30 kinds of jobs, the same as tasks, and some jobs and tasks for special cases."""

import asyncio
import os
import threading
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.db import connection, models, transaction
from django.db.backends.signals import connection_created
from django.dispatch import receiver

import gimmal

tasks = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
app = gimmal.App("shop")
_connections: list[Any] = []


class Order(models.Model):
    id = models.IntegerField(primary_key=True)

    class Meta:
        app_label = "shop"


@receiver(connection_created)
def log_connections(connection: Any, **_: object) -> None:
    """The server's own count would include connections that are closed, but whose processes have not exited yet."""
    if connection.alias == "default":
        _connections.append(connection.connection)
    print(f"open connections: {sum(not one.closed for one in _connections.copy())}.")


def _define(kind: int) -> tuple[Any, Any]:
    def plain(number: int) -> None:
        Order.objects.get_or_create(id=number)

    def atomic(number: int) -> None:
        with transaction.atomic():
            plain(number)

    async def awaiting(number: int) -> None:
        await Order.objects.aget_or_create(id=number)

    function: Any = (plain, atomic, awaiting)[kind % 3]
    function.__name__ = function.__qualname__ = name = f"kind_{kind}"
    globals()[name] = task = tasks.task(function)
    return app.job(function), task


JOBS, TASKS = zip(*map(_define, range(30)), strict=True)

# -- special jobs -------------------------------------------------------------------------------------------------

probes = gimmal.App("probes")
OPTIONS: gimmal.JobOptions = {"result_ttl": 600, "max_attempts": 1}


@probes.job(**OPTIONS)
def query(text: str) -> Any:
    with connection.cursor() as cursor:
        return cursor.execute(text).fetchone()[0]


@probes.job(**OPTIONS)
async def query_async(text: str) -> Any:
    return await sync_to_async(lambda: query(text))()


@probes.job(**OPTIONS)
def query_behind_a_decorator(text: str) -> Any:
    return query_async(text)


@probes.job(**OPTIONS)
async def pause(file: str) -> None:
    """Create a file, and run until the test has removed it."""
    await asyncio.to_thread(Path(file).touch)
    while await asyncio.to_thread(Path(file).exists):
        await asyncio.sleep(0.02)


@probes.job(**OPTIONS)
async def iterate(file: str) -> list[int]:
    orders = Order.objects.order_by("id").aiterator(chunk_size=1)
    first = await anext(orders)
    await pause(file)
    return [first.id, *[order.id async for order in orders]]


@probes.job(time_limit=0.5, max_attempts=1)
async def hang() -> None:
    await sync_to_async(threading.Event().wait)()


# -- special tasks ------------------------------------------------------------------------------------------------


@tasks.task
def divide(a: int, b: int = 1) -> float:
    return a / b


@tasks.task
def execute(text: str) -> None:
    query(text)


@tasks.task
def take_last(items: list[int]) -> None:
    raise gimmal.Conflict(f"took {items.pop()}")


@tasks.task
def fill_the_store(divisor: int) -> str:
    print("the task runs", flush=True)
    for size in (50_000, 1_000, 0):
        with suppress(gimmal.OutOfMemory):
            while True:
                gimmal.shared().set(f"filler:{os.urandom(4).hex()}", bytes(size))
    return "x" * (10_000 // divisor)


@tasks.task(takes_context=True)
async def fail_once(context: Any, how: str) -> Any:
    if context.attempt == 1:
        if how == "crash":
            os._exit(1)
        if how == "hang":
            await asyncio.Event().wait()
        if how == "snooze":
            raise gimmal.Snooze(0)
        raise {"store": gimmal.Unavailable("no leader"), "retry": gimmal.Retry(0), "exit": SystemExit()}[how]
    return context.attempt, context.task_result.id
