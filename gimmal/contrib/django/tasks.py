"""A backend for `django.tasks` and its backport: `docs/how-to/jobs-with-frameworks.md`.

Each of Django's queues is one job of an `App`. Its argument is the task's *record*, a dict from which a `TaskResult`
is made. A key has a copy, to which each attempt adds its times and its error. When the task succeeds, the record with
the return value becomes the result of the job. Until then the queue decides the status, because it also knows of
attempts that could not report their end.
"""

import json
import os
import secrets
import socket
import traceback
from bisect import bisect_right
from importlib import import_module
from typing import Any, Final

import django
from django.core.exceptions import ImproperlyConfigured
from django.db import InterfaceError, OperationalError
from django.utils import timezone
from django.utils.module_loading import import_string

import gimmal
from gimmal.client.queues.consumer_core import choice_in, store_fault_in
from gimmal.worker.definition import in_seconds

_tasks = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
_signals = import_module(".signals", _tasks.__name__)
_Backend: Any = import_module(".backends.base", _tasks.__name__).BaseTaskBackend
_Record = dict[str, Any]

_DAY_S: Final = 86_400
_PRIORITY_STEPS: Final = (-50, -10, -1, 0, 1, 2, 3, 11, 51)  # Django has 201 priorities, and a queue has 10
_STATUS_BY_STATE: Final = {"waiting": "READY", "delayed": "READY", "retrying": "READY", "running": "RUNNING"}
_FIELDS: Final = ("args", "kwargs", "worker_ids", "enqueued_at", "started_at", "last_attempted_at", "finished_at")

_apps: dict[str, Any] = {}  # Django creates a backend for each thread and context, but hooks need one app


class GimmalBackend(_Backend):
    """Runs Django's tasks in `gimmal worker`. OPTIONS has NAME and URL for its `app`, and JOB with `JobOptions`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        given = self.options.get("JOB", {})
        if self.options.keys() - {"URL", "JOB"} != {"NAME"} or not self.queues:
            raise ImproperlyConfigured("TASKS needs a queue, and OPTIONS with NAME. The other options are URL and JOB")
        if given.keys() & {"name", "unique", "transaction"}:
            raise ImproperlyConfigured("in TASKS, JOB cannot have name, unique or transaction: use a gimmal.App")
        self._retries_all = "max_attempts" in given
        self._job_options = {"max_attempts": 20, "result_ttl": _DAY_S, **given}
        if (key := f"{alias} {params}") not in _apps:
            app = gimmal.App(self.options["NAME"], self.options.get("URL"))
            _apps[key] = app, {name: app.job(self._run, name=name, **self._job_options) for name in self.queues}
        self.app, self._jobs = _apps[key]

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Add a task to its queue, and return its `TaskResult`."""
        self.validate_task(task)
        _task_at(task.module_path)
        record = {
            "token": secrets.token_urlsafe(12),  # ids often appear in URLs, and that of a job is easy to guess
            "path": task.module_path,
            "using": {"priority": int(task.priority), "queue_name": task.queue_name, "run_after": task.run_after},
            "args": _as_json(args),
            "kwargs": _as_json(kwargs),
            "enqueued_at": timezone.now(),
            "errors": [],
            "worker_ids": [],
        }
        delay_s = max(0, task.run_after.timestamp() - timezone.now().timestamp()) if task.run_after else 0
        self._save(record, delay_s)  # first, so that no task runs if this fails
        job = self._jobs[task.queue_name].using(delay=delay_s, priority=bisect_right(_PRIORITY_STEPS, task.priority))
        return self._announce(_signals.task_enqueued, record, job.enqueue(record), "READY")

    def get_result(self, result_id: str) -> Any:
        """Return the current `TaskResult` of a task, or raise `TaskResultDoesNotExist`."""
        missing = _tasks.exceptions.TaskResultDoesNotExist(result_id)
        try:
            queue_name, job_id, token = str(result_id).rsplit(":", 2)
            job = self._jobs[queue_name]
        except (ValueError, KeyError):
            raise missing from None
        found = job.status(job_id)
        if found.state in ("completed", "unknown"):  # a result can outlive the state
            try:
                record, status = job.result(job_id, 0), "SUCCESSFUL"
            except gimmal.JobFailed:
                raise missing from None
        else:
            record, status = self.app.db.get(self._key(token)), _STATUS_BY_STATE.get(found.state, "FAILED")
        if record is None or record["token"] != token:
            raise missing
        if status == "FAILED" and not record.get("finished_at"):
            record["errors"].append(("gimmal.JobFailed", found.last_error or found.state))
        return self._result(record, job_id, status)

    def _run(self, record: Any) -> Any:  # any other annotation would validate each record
        message, now = self.app.message, timezone.now()
        if message.attempts > 1:
            record = self.app.db.get(self._key(record["token"]), record)
        _task_at(record["path"])  # an ImportError is retried, because a newer worker may have the task
        # An attempt that raises removes its `retry_count`. So this finds one that has failed at the time limit.
        if not self._retries_all and record.get("retry_count", message.retry_count) < message.retry_count:
            raise gimmal.Reject(self._jobs[record["using"]["queue_name"]].status(message.id).last_error)
        record.setdefault("started_at", now)
        record.update(last_attempted_at=now, finished_at=None, retry_count=message.retry_count)
        record["worker_ids"].append(f"{socket.gethostname()}-{os.getpid()}")
        self._save(record)
        result = self._announce(_signals.task_started, record, message.id, "RUNNING")
        context = [_tasks.TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            record["value"] = _as_json(result.task.call(*context, *result.args, **result.kwargs))
        except BaseException as error:
            if store_fault_in(error) is None and not isinstance(choice_in(error), gimmal.Snooze):
                self._fail(record, error)
            raise
        record["finished_at"] = timezone.now()
        self._announce(_signals.task_finished, record, message.id, "SUCCESSFUL")
        return record

    def _fail(self, record: _Record, error: BaseException) -> None:
        """Store the error of an attempt. Raise `Reject` unless the task gets another one."""
        record["errors"].append((f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exc()))
        is_last = record.pop("retry_count") + 1 >= self._job_options["max_attempts"] or isinstance(error, gimmal.Reject)
        if not is_last and (self._retries_all or isinstance(error, gimmal.Retry) or _is_connection_error(error)):
            self._save(record)
            return
        record["finished_at"] = timezone.now()
        self._save(record)
        self._announce(_signals.task_finished, record, self.app.message.id, "FAILED")
        raise gimmal.Reject(f"{record['path']} raised {error!r}") from error

    def _key(self, token: str) -> str:
        return f"{self.app.name}.task:{token[:64]}"  # a longer one is malformed, and must still give a valid key

    def _save(self, record: _Record, delay_s: float = 0) -> None:
        """Even with a short `result_ttl`, the key has to last while the task waits and runs."""
        ttl_s = delay_s + max(_DAY_S, in_seconds(self._job_options["result_ttl"]))
        self.app.db.set(self._key(record["token"]), record, ttl=ttl_s)

    def _announce(self, signal: Any, record: _Record, job_id: str, status: str) -> Any:
        """Send a signal, and return its `TaskResult`. The error of a receiver must not make a task run again."""
        result = self._result(record, job_id, status)
        signal.send_robust(type(self), task_result=result)
        return result

    def _result(self, record: _Record, job_id: str, status: str) -> Any:
        task = _task_at(record["path"]).using(backend=self.alias, **record["using"])
        result = _tasks.TaskResult(
            task=task,
            id=f"{task.queue_name}:{job_id}:{record['token']}",
            status=_tasks.TaskResultStatus(status),
            backend=self.alias,
            errors=[_tasks.base.TaskError(exception_class_path=path, traceback=tb) for path, tb in record["errors"]],
            **{name: record.get(name) for name in _FIELDS},
        )
        object.__setattr__(result, "_return_value", record.get("value"))  # as Django's own backends do
        return result


def _task_at(path: str) -> Any:
    if not isinstance(task := import_string(path), _tasks.base.Task):
        raise gimmal.Reject(f"{path} is not a task: decorate it with @{_tasks.__name__}.task")
    return task


def _as_json(value: object) -> Any:
    """Return a value as it comes back from JSON, which Django promises for arguments and return values."""
    return json.loads(json.dumps(_tasks.base.normalize_json(value)))


def _is_connection_error(error: BaseException) -> bool:
    """Django uses the same classes for errors such as a statement timeout. The driver's code tells them apart."""
    codes = (getattr(error.__cause__, name, None) for name in ("sqlstate", "pgcode", "sqlite_errorname"))
    is_other = any(code and not code.startswith(("08", "57P")) for code in codes)  # connection; shutdown or start
    return isinstance(error, OperationalError | InterfaceError) and not is_other


def __getattr__(name: str) -> Any:
    """Return the `App` of the backend with this alias, for `gimmal worker`. `app` is that of the default backend."""
    alias = "default" if name == "app" else name
    if name.startswith("_") or alias not in _tasks.task_backends:
        raise AttributeError(f"the setting TASKS has no backend {alias!r}")
    return _tasks.task_backends[alias].app
