"""One process of `gimmal worker`: it imports the application, and runs a consumer for each job.

Plain functions run in the threads of their consumers, and coroutines in one event loop, which has a thread of its own.
The main thread runs no job, so it can always react to SIGTERM and to a job that hangs. In both cases the process takes
no more jobs, finishes those that can finish, and exits.
"""

import asyncio
import atexit
import faulthandler
import inspect
import json
import logging
import math
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from typing import Any, Final, TypeAlias, TypeVar

import gimmal
from gimmal.worker.app import TIME_LIMIT_S, App, Job
from gimmal.worker.supervisor import EXIT_WITHIN_S, POLL_S, STARTED, STOPPING, Options, configure_logging, logger

T = TypeVar("T")
_Job: TypeAlias = Job[Any, ..., Any]

_RETRY_EVERY_S: Final = 2.0
_DECLARE_EVERY_S: Final = 30.0
_BLOCKED_WARNING_S: Final = 5.0
_CLOSE_WITHIN_S: Final = 2.0
_ASYNC_LEASE_S: Final = 3 * TIME_LIMIT_S
"""A blocked event loop renews no lease, so the leases have to outlast it. Nodes notice a crash without them."""

_THREAD_CALLS: Final = ContextVar[set[Future[Any]]]("thread_calls")
"""The unfinished calls that the current attempt of an `async` job has passed to `_Executor`."""


class _Executor(ThreadPoolExecutor):
    """The threads of `asyncio.to_thread`. All coroutines share them, so a few calls that hang would stop them all."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        call, calls = super().submit(function, *args, **kwargs), _THREAD_CALLS.get(set())
        calls.add(call)
        call.add_done_callback(calls.discard)
        return call


class _EventLoop:
    """An event loop in a thread, which the main thread can ask for how long it has been blocked."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(_Executor(thread_name_prefix="asyncio"))
        self._thread = threading.Thread(target=self._loop.run_forever, name="gimmal-event-loop", daemon=True)
        self.patience_s = TIME_LIMIT_S  # for how long it may be blocked
        self._beat()
        self._thread.start()

    def _beat(self) -> None:
        self._beat_at, self._has_warned = time.monotonic(), False
        self._loop.call_later(1.0, self._beat)

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def check(self) -> bool:
        """Return whether the loop is of any further use. Log once where it is blocked."""
        blocked_s = time.monotonic() - self._beat_at
        if blocked_s > _BLOCKED_WARNING_S and not self._has_warned:
            self._has_warned = True
            stack = "".join(traceback.format_stack(sys._current_frames().get(self._thread.ident or 0)))
            logger.warning("event loop blocked: move blocking calls to a job without `async`\n%s", stack)
        return self._thread.is_alive() and blocked_s < self.patience_s


class _Process:
    """The consumers of this process, and the attempts that they run."""

    def __init__(self, app: App, options: Options, supervisor: socket.socket) -> None:
        self._app, self._options, self._supervisor = app, options, supervisor
        self._jobs = [job for job in app._jobs.values() if job.name in options.only or not options.only]
        self._loop = _EventLoop()
        self._consumers: list[gimmal.Consumer] = []
        self._async_consumers: list[gimmal.AsyncConsumer] = []
        self._async_db: gimmal.AsyncClient | None = None
        self._attempts: dict[tuple[gimmal.Message, int], _Job] = {}  # within their limits, by message and token
        self._reports: set[bytes] = set()
        self._is_stopping = False
        self._exit_at = math.inf

    def run(self) -> None:
        """Run jobs until SIGTERM, or until the process has to be replaced."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # no job runs yet, so there is nothing to wait for
        self._retry(lambda: self._app.db)
        db = self._app.db
        self._retry(self._declare_schedules)
        signal.signal(signal.SIGTERM, self._on_sigterm)
        # A job can block the event loop before the next consumer has started, so the main thread must not wait here.
        threading.Thread(target=self._start, name="gimmal-start", daemon=True).start()
        while not self._is_stopping:
            self._pause()
            if not self._loop.check():
                self._retire("its event loop does not run")
            if db.is_closed or (self._async_db is not None and self._async_db.is_closed):
                self._retire("its client was closed")
        self._finish(db)

    def _on_sigterm(self, *_: object) -> None:
        self._is_stopping = True
        self._exit_at = min(self._exit_at, time.monotonic() + self._options.shutdown_timeout_s)

    def _retire(self, reason: str) -> None:
        if not self._is_stopping:
            self._is_stopping = True
            logger.error("process cannot continue: %s", reason)

    def _report(self, report: bytes) -> None:
        if report not in self._reports:
            with suppress(OSError):  # the supervisor was killed
                self._supervisor.send(report)
            self._reports.add(report)

    # -- starting ---------------------------------------------------------------------------------------------

    def _retry(self, step: Callable[[], object]) -> None:
        while not self._is_stopping:
            try:
                step()
                return
            except gimmal.AuthenticationFailed:  # a kind of Unavailable, but waiting would hide the mistake
                raise
            except (gimmal.Unavailable, gimmal.OperationTimeout) as error:
                logger.warning("waiting for the store: %s", error)
                time.sleep(_RETRY_EVERY_S)

    def _start(self) -> None:
        """Start the consumers, and then keep declaring the schedules.

        During a deployment, the last process to start may have the old code. The repetition undoes its schedules.
        """
        try:
            waiting = self._jobs
            while waiting := [job for job in waiting if not self._try_start(job)]:
                time.sleep(_RETRY_EVERY_S)
        except Exception:  # noqa: BLE001 - evaluating the type of a payload may raise anything
            self._retire(f"a consumer cannot start\n{traceback.format_exc()}")
            return
        self._report(STARTED)
        logger.info("process ready: %s", ", ".join(job.name for job in self._jobs))
        while True:
            time.sleep(_DECLARE_EVERY_S)
            with suppress(gimmal.GimmalError):  # the consumers log an outage
                self._retry(self._declare_schedules)

    def _try_start(self, job: _Job) -> bool:
        """Return False if the store has no room for the queue of a new job. The other jobs have to make that room."""
        try:
            self._retry(partial(self._start_consumer, job))
        except (gimmal.OutOfMemory, gimmal.OutOfDisk) as error:
            logger.warning("job %s not started, retrying: %s", job.name, error)
            return False
        return True

    def _declare_schedules(self) -> None:
        for job in self._jobs:
            try:
                if job._schedule and job.queue.schedule(job.name, None, **job._schedule):
                    logger.info("schedule set: %s", job.name)
            except (gimmal.OutOfMemory, gimmal.OutOfDisk) as error:  # a full store needs its workers to make room
                logger.warning("schedule of %s not set, retrying later: %s", job.name, error)

    def _start_consumer(self, job: _Job) -> None:
        self._app.db.declare_queue(job._queue_name, **job._settings)
        options: dict[str, Any] = {
            "name": f"{socket.gethostname()}-{os.getpid()}",
            "concurrency": self._options.concurrency if job._concurrency is None else job._concurrency,
            "time_limit": job._time_limit_s,
            "on_time_limit": partial(self._give_up, job),
        }

        def handle(message: gimmal.Message) -> object:
            with self._attempt(job, message):
                result = job._handle(message)  # a plain decorator can hide that the function is `async`
                return self._loop.submit(result).result() if inspect.iscoroutine(result) else result

        async def handle_async(message: gimmal.Message) -> object:
            _THREAD_CALLS.set(calls := set[Future[Any]]())
            try:
                with self._attempt(job, message):
                    return await job._handle(message)
            except asyncio.CancelledError:
                if any(call.running() for call in calls.copy()):
                    self._retire(f"job {job.name} {message.id} hangs in a thread")
                raise

        async def start_async() -> None:
            self._async_db, queue = await self._app.db_async(), await job.queue_async()
            self._async_consumers.append(await queue.start_consumer(handle_async, pass_message=True, **options))

        if job._is_async:
            options["lease"] = None if job._settings.get("lease") else _ASYNC_LEASE_S
            self._loop.submit(start_async()).result()
        else:
            self._consumers.append(job.queue.start_consumer(handle, pass_message=True, **options))
        if self._is_stopping:  # since this call began
            self._stop_consumers()

    def _stop_consumers(self) -> None:
        for consumer in self._consumers:
            consumer.stop()
        for async_consumer in self._async_consumers:
            self._loop.submit(async_consumer.stop())

    # -- running ----------------------------------------------------------------------------------------------

    @contextmanager
    def _attempt(self, job: _Job, message: gimmal.Message) -> Iterator[None]:
        self._report(STARTED)  # if this job kills the process, that is no failure to start
        self._attempts[message, message.token] = job
        began_at = time.monotonic()
        level, outcome = logging.DEBUG if self._options.is_quiet else logging.INFO, "completed"
        try:
            yield
        except BaseException as error:
            level, outcome = logging.WARNING, f"raised {type(error).__name__}"
            raise
        finally:
            if (took_s := time.monotonic() - began_at) > (job._time_limit_s or math.inf):
                level, outcome = logging.WARNING, "ended after its time limit"
            text = "job %s %s %s: attempt %d, %.3f s"
            logger.log(level, text, job.name, message.id, outcome, message.attempts, took_s)
            self._attempts.pop((message, message.token), None)

    def _give_up(self, job: _Job, message: gimmal.Message) -> None:
        """Stop waiting for an attempt that its time limit could not stop."""
        self._retire(f"job {job.name} {message.id} hangs")
        if job._is_async:  # its consumer cannot fail the attempt while the event loop is blocked
            self._loop.patience_s = _BLOCKED_WARNING_S
            with suppress(gimmal.GimmalError):
                job.queue.nack(message, reason=f"the handler exceeded its time limit of {job._time_limit_s:g} s")
        self._attempts.pop((message, message.token), None)

    def _pause(self) -> None:
        # A call that hangs while it holds the GIL stops this thread too. The timer of faulthandler needs no GIL.
        longest_s = max(job._time_limit_s or math.inf for job in self._jobs)
        if longest_s < math.inf:
            _exit_after(longest_s + EXIT_WITHIN_S)
        time.sleep(POLL_S)

    def _has_jobs_to_finish(self) -> bool:
        return any(not job._is_async or self._loop.check() for job in self._attempts.copy().values())

    def _finish(self, db: gimmal.Client) -> None:
        """Wait for the running jobs, and close the clients, which returns the unfinished jobs to their queues."""
        self._stop_consumers()
        logger.info("process stopping: running jobs %d", len(self._attempts))
        if STARTED in self._reports:  # else a replacement would fail to start too
            self._report(STOPPING)
        self._pause()  # lets the jobs begin that the consumers have already taken
        while self._has_jobs_to_finish() and time.monotonic() < self._exit_at:
            self._pause()
        _exit_after(EXIT_WITHIN_S)
        closing = [] if self._async_db is None else [self._loop.submit(self._async_db.close(_CLOSE_WITHIN_S))]
        db.close(_CLOSE_WITHIN_S)
        wait(closing, _CLOSE_WITHIN_S)
        timer = threading.Timer(_CLOSE_WITHIN_S, _exit_without_threads)
        timer.daemon = True
        timer.start()
        atexit.register(timer.cancel)  # runs as soon as all threads have ended


def _exit_without_threads() -> None:
    """Exit in order. Python would wait for ever for a thread that a job has left, as with `asyncio.to_thread`."""
    logger.warning("process exiting: threads of its jobs are still running")
    atexit._run_exitfuncs()
    os._exit(0)


def _exit_after(seconds: float) -> None:
    """Print all stacks to standard error and exit after this time, unless the function is called again before."""
    faulthandler.dump_traceback_later(seconds, exit=True, file=2)


def _load(options: Options) -> App:
    sys.path.insert(0, os.getcwd())
    module, _, name = options.target.partition(":")
    app = getattr(import_module(module), name or "app", None)
    if not isinstance(app, App):
        sys.exit(f"the module {module} has no gimmal.App with the name {name or 'app'!r}")
    if not app._jobs:
        sys.exit(f"{options.target} has no jobs: import the modules that define them in {module}")
    if unknown := set(options.only) - app._jobs.keys():
        sys.exit(f"{options.target} has no job {min(unknown)!r}: its jobs are {', '.join(app._jobs)}")
    return app


def _stop_with(supervisor: socket.socket) -> None:
    with suppress(ConnectionError):
        supervisor.recv(1)  # it sends nothing, so this returns when it has exited
    os.kill(os.getpid(), signal.SIGTERM)


def _main() -> None:
    supervisor, options = socket.socket(fileno=int(sys.argv[1])), Options(*json.loads(sys.argv[2]))
    threading.Thread(target=_stop_with, args=(supervisor,), name="gimmal-supervisor", daemon=True).start()
    # A process that a job forks, as in a `multiprocessing.Pool`, has to exit on SIGTERM as usual.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    faulthandler.enable()
    app = _load(options)
    configure_logging()
    try:
        _Process(app, options, supervisor).run()
    except gimmal.GimmalError as error:
        sys.exit(f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    _main()
