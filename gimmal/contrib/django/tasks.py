"""A backend for `django.tasks` and its backport: `docs/how-to/jobs-with-frameworks.md`.

Each of Django's queues is one job of an `App`. Its argument is the task's *record*, from which a `TaskResult` is made.
A key has a copy, to which each attempt adds its times and its error. When the task succeeds, one commit deletes that
key, and stores the record as the result of the job. Until then the queue decides the status, because it also knows of
attempts that could not report their end.

The id of a task is `queue:job id:token`. Inside an SQL transaction, the job is sent only after the commit, so the id
has no job id. A second key, the *link*, then leads from the token to the job.

Records outlast an upgrade, and processes of the previous release read them too, so their fields have to stay.
"""

import json
import os
import secrets
import socket
import traceback
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from importlib import import_module
from typing import Any, Final

import django
from django.core.exceptions import ImproperlyConfigured
from django.db import InterfaceError, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils import timezone
from django.utils.module_loading import import_string

import gimmal
from gimmal.client.deliveries import without_suffix
from gimmal.client.queues.consumer_core import choice_in, store_fault_in
from gimmal.client.queues.produce import delivery_options_of, encode_message
from gimmal.contrib.django.dry_run import try_produce
from gimmal.worker.definition import in_seconds

_tasks = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
_signals = import_module(".signals", _tasks.__name__)
_Backend: Any = import_module(".backends.base", _tasks.__name__).BaseTaskBackend

_DAY_S: Final = 86_400
_UNCOMMITTED_S: Final = 60  # Django reports no rollback, so the record of a task that is not sent has to expire
_PRIORITY_STEPS: Final = (-50, -10, -1, 0, 1, 2, 3, 11, 51)  # Django has 201 priorities, and a queue has 10
_STATUS_BY_STATE: Final = {"waiting": "READY", "delayed": "READY", "retrying": "READY", "running": "RUNNING"}
_FIELDS: Final = ("args", "kwargs", "worker_ids", "enqueued_at", "started_at", "last_attempted_at", "finished_at")

_apps: dict[str, Any] = {}  # Django creates a backend for each thread and context, but hooks need one app


@dataclass
class _Record:
    """What is known of a task. Most fields are those of `TaskResult`."""

    token: str  # ids often appear in URLs, and that of a job is easy to guess
    path: str
    using: dict[str, Any]
    args: list[Any]
    kwargs: dict[str, Any]
    enqueued_at: datetime
    errors: list[tuple[str, str]]  # the path of the exception's class, and the traceback
    worker_ids: list[str]
    has_link: bool = False
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    finished_at: datetime | None = None
    retry_count: int | None = None  # that of the latest attempt, until it reports an error
    value: Any = None

    def stored(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if value is not None}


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
        options = {"max_attempts": 20, "result_ttl": _DAY_S, "transaction": True, **given}
        self._max_attempts = options["max_attempts"]
        self._result_ttl_s = in_seconds(options["result_ttl"])
        self._unfinished_ttl_s = max(_DAY_S, self._result_ttl_s)  # the keys have to last while a task waits and runs
        if (key := f"{alias} {params}") not in _apps:
            app = gimmal.App(self.options["NAME"], self.options.get("URL"))
            _apps[key] = app, {name: app.job(self._run, name=name, **options) for name in self.queues}
        self.app, self._jobs = _apps[key]

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Add a task to its queue, once all open SQL transactions have committed, and return its `TaskResult`."""
        self.validate_task(task)
        _task_at(task.module_path)
        in_transaction = list(filter(_will_commit, connections.all(initialized_only=True)))
        record = _Record(
            token=secrets.token_urlsafe(12),
            path=task.module_path,
            using={"priority": int(task.priority), "queue_name": task.queue_name, "run_after": task.run_after},
            args=_as_json(args),
            kwargs=_as_json(kwargs),
            enqueued_at=timezone.now(),
            errors=[],
            worker_ids=[],
            has_link=bool(in_transaction),
        )
        job = self._jobs[task.queue_name].using(
            priority=bisect_right(_PRIORITY_STEPS, task.priority),
            headers=self.app.headers(),  # now, because the caller's context may have ended at the commit
        )

        def send() -> Any:
            delay_s = _delay_s(task)
            ttl_s = delay_s + self._unfinished_ttl_s
            self._save(record, ttl_s)  # first, so that no task runs if this fails
            try:
                job_id = job.using(delay=delay_s).enqueue(record.stored())
            except Exception:
                self.app.db.delete(self._key(record.token))
                raise
            if record.has_link:
                with suppress(gimmal.GimmalError):  # the task will run, and its worker writes the link too
                    self.app.db.set(self._link(record.token), job_id, ttl=ttl_s, nx=True)
            return self._announce(_signals.task_enqueued, record, job_id, "READY")

        if not record.has_link:
            return send()
        # These raise while the caller can still roll back.
        self._try_to_enqueue(job.using(delay=_delay_s(task)), record, in_transaction)
        self._save(record, _UNCOMMITTED_S)
        # What is refused after the commit is lost, so a node that has filled since has to use the room for workers.
        _after_commits(in_transaction, job.queue.name, gimmal.as_worker()(send))
        return self._result(record, "", "READY")

    def _try_to_enqueue(self, job: Any, record: _Record, in_transaction: list[BaseDatabaseWrapper]) -> None:
        """Raise what `enqueue` would raise now, if the earlier tasks of the SQL transaction had been sent."""
        queue, request = job.queue, job._request((record.stored(),), {})
        options = delivery_options_of(request["delay"], None, request["priority"])
        message = encode_message(queue._values, request["payload"], None, None, request["headers"])
        queue._client.run(try_produce(queue._shards, options, message, f"{self.app.name}.task:"), None)
        max_length = queue._shards.settings.max_length
        if max_length and (unsent := _unsent_count(in_transaction, queue.name)):
            counts = [queue.stats(group) for group in queue.groups()]
            length = max((one["pending"] + one["delayed"] + one["in_progress"] for one in counts), default=0)
            if length + unsent >= max_length:
                raise gimmal.QueueFull(
                    f"queue {queue.name!r} would exceed max_length={max_length}: it has {length} tasks, and this SQL "
                    f"transaction {unsent} more"
                )

    def get_result(self, result_id: str) -> Any:
        """Return the current `TaskResult` of a task, or raise `TaskResultDoesNotExist`."""
        db, missing = self.app.db, _tasks.exceptions.TaskResultDoesNotExist(result_id)
        try:
            queue_name, job_id, token = str(result_id).rsplit(":", 2)
            job = self._jobs[queue_name]
        except (ValueError, KeyError):
            raise missing from None
        # The task may end between any two reads. It has its link before it starts, and a result when its key is gone.
        stored, status = db.get(self._key(token)), "READY"
        if job_id := job_id or db.get(self._link(token), ""):
            found = job.status(job_id)
            status = _STATUS_BY_STATE.get(found.state, "FAILED")
            if found.state in ("completed", "unknown"):  # a result can outlive the state
                try:
                    stored, status = job.result(job_id, 0), "SUCCESSFUL"
                except gimmal.JobFailed:
                    raise missing from None
            elif status == "FAILED":
                stored = db.get(self._key(token))  # with the last error
        if stored is None or stored["token"] != token:
            raise missing
        record = _Record(**stored)
        if status == "FAILED" and not record.finished_at:
            record.errors.append(("gimmal.JobFailed", found.last_error or found.state))
            record.finished_at = record.last_attempted_at or record.enqueued_at  # the last time that it has stored
        return self._result(record, job_id, status)

    def _run(self, tx: gimmal.Transaction, record: Any) -> Any:  # any other annotation would validate each record
        """Make one attempt. Once the task has returned, all writes go to `tx`, so none of them can make it fail."""
        _task_at(record["path"])  # an ImportError is retried, because a newer worker may have the task
        message, key = self.app.message, self._key(record["token"])
        current = _Record(**(self.app.db.get(key, record) if message.attempts > 1 else record))
        self._start(current, message)
        result = self._announce(_signals.task_started, current, message.id, "RUNNING")
        context = [_tasks.TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            current.value = _as_json(result.task.call(*context, *result.args, **result.kwargs))
        except BaseException as error:
            if store_fault_in(error) is None and not isinstance(choice_in(error), gimmal.Snooze):
                self._fail(current, message, error)
            raise
        current.finished_at = timezone.now()
        self._announce(_signals.task_finished, current, message.id, "SUCCESSFUL")
        tx.delete(key)
        tx.expire(self._link(current.token), self._result_ttl_s)
        return current.stored()

    def _start(self, record: _Record, message: gimmal.Message) -> None:
        """Store that an attempt begins. Raise `Reject` if the one before has failed silently, at the time limit."""
        if not self._retries_all and record.retry_count is not None and record.retry_count < message.retry_count:
            self._keep_as_result(record)
            raise gimmal.Reject(self.app.job_of(message.id).status(message.id).last_error)
        record.last_attempted_at = timezone.now()
        record.started_at = record.started_at or record.last_attempted_at
        record.finished_at = None
        record.retry_count = message.retry_count
        record.worker_ids.append(f"{socket.gethostname()}-{os.getpid()}")
        if record.has_link:
            self.app.db.set(self._link(record.token), message.id, ttl=self._unfinished_ttl_s)
        self._save(record, self._unfinished_ttl_s)

    def _fail(self, record: _Record, message: gimmal.Message, error: BaseException) -> None:
        """Store the error of an attempt. Raise `Reject` unless the task gets another one."""
        record.errors.append((f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exc()))
        record.retry_count = None
        is_last = message.retry_count + 1 >= self._max_attempts or isinstance(error, gimmal.Reject)
        if not is_last and (self._retries_all or isinstance(error, gimmal.Retry) or _is_connection_error(error)):
            self._save(record, self._unfinished_ttl_s)
            if isinstance(error, gimmal.Conflict):  # it would pass for one of `tx`, and not count as an attempt
                raise gimmal.Retry(reason=repr(error)) from error
            return
        record.finished_at = timezone.now()
        with suppress(gimmal.GimmalError):  # without room for the traceback, the task must still not run again
            self._keep_as_result(record)
            self._save(record, self._result_ttl_s)
        self._announce(_signals.task_finished, record, message.id, "FAILED")
        raise gimmal.Reject(f"{record.path} raised {error!r}") from error

    def _keep_as_result(self, record: _Record) -> None:
        """Let the keys of a failed task last as long as a result. Even a full node accepts that."""
        for key in self._key(record.token), self._link(record.token):
            self.app.db.expire(key, self._result_ttl_s)

    def _key(self, token: str) -> str:
        return f"{self.app.name}.task:{token[:64]}"  # a longer one is malformed, and must still give a valid key

    def _link(self, token: str) -> str:
        return f"{self.app.name}.link:{{{self._key(token)}}}"  # in the partition of the record

    def _save(self, record: _Record, ttl_s: float) -> None:
        self.app.db.set(self._key(record.token), record.stored(), ttl=ttl_s)

    def _announce(self, signal: Any, record: _Record, job_id: str, status: str) -> Any:
        """Send a signal, and return its `TaskResult`. The error of a receiver must not make a task run again."""
        result = self._result(record, job_id, status)
        signal.send_robust(type(self), task_result=result)
        return result

    def _result(self, record: _Record, job_id: str, status: str) -> Any:
        """The result has copies, because a task that changes its arguments must not change those of its retry."""
        task = _task_at(record.path).using(backend=self.alias, **record.using)
        short_id = "" if record.has_link else without_suffix(job_id)  # Django allows 64 characters
        result = _tasks.TaskResult(
            task=task,
            id=f"{task.queue_name}:{short_id}:{record.token}",
            status=_tasks.TaskResultStatus(status),
            backend=self.alias,
            errors=[_tasks.base.TaskError(exception_class_path=path, traceback=tb) for path, tb in record.errors],
            **{name: deepcopy(getattr(record, name)) for name in _FIELDS},
        )
        object.__setattr__(result, "_return_value", record.value)  # as Django's own backends do
        return result


def _delay_s(task: Any) -> float:
    return max(0.0, float(task.run_after.timestamp() - timezone.now().timestamp())) if task.run_after else 0.0


class _OnCommit(partial[None]):
    """The callback that sends a task to the queue `queue_name`."""

    queue_name: str


def _unsent_count(in_transaction: list[BaseDatabaseWrapper], queue_name: str) -> int:
    """Count the tasks that wait for a commit. Django drops the callbacks of a savepoint that is rolled back."""
    return max(
        sum(isinstance(call, _OnCommit) and call.queue_name == queue_name for _, call, *_ in connection.run_on_commit)
        for connection in in_transaction
    )


def _after_commits(in_transaction: list[BaseDatabaseWrapper], queue_name: str, action: Callable[[], object]) -> None:
    """Call a function when the last of these connections commits, and never if one of them rolls back."""
    uncommitted = set(in_transaction)

    def on_commit(connection: BaseDatabaseWrapper) -> None:
        uncommitted.remove(connection)
        if not uncommitted:
            action()

    for connection in in_transaction:
        callback = _OnCommit(on_commit, connection)
        callback.queue_name = queue_name
        connection.on_commit(callback)


def _will_commit(connection: BaseDatabaseWrapper) -> bool:
    """Return whether Django will commit an open transaction. It never does in a `TestCase`, or without autocommit."""
    blocks = connection.atomic_blocks
    return bool(blocks) and connection.commit_on_exit and not any(block._from_testcase for block in blocks)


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
