"""The app for the worker in the test of the contract: the tasks of a Django site, and all other kinds of jobs."""

from importlib import import_module

import django
from django.conf import settings

from tests.integration.worker.contract import kinds

_BACKEND = "gimmal.contrib.django.tasks"
_OPTIONS = {"NAME": "contract", "JOB": kinds.COMMON}
settings.configure(TASKS={"default": {"BACKEND": f"{_BACKEND}.GimmalBackend", "OPTIONS": _OPTIONS}})
django.setup()
_task = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task

app = import_module(_BACKEND).app
kinds.register(app)


@_task  # type: ignore[untyped-decorator]
def task(order: kinds.Order) -> str:
    return kinds.work(app, order)


@_task  # type: ignore[untyped-decorator]
async def task_async(order: kinds.Order) -> str:
    return await kinds.work_async(app, order)


def enqueue() -> None:
    for one in (task, task_async):
        one.enqueue(kinds.Order(name=f"{one.name}-0", cents=[kinds.CENTS]))
