"""`Job`: enqueues the calls of one function, runs them for the worker, and returns their results.

Each job has its own queue, so a worker never receives a job that its code does not know. A payload is a dict with the
arguments that the caller has given, by name. The names of the queue and of all keys begin with that of the app.
"""

import asyncio
import copy
import functools
import inspect
import math
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from types import NoneType
from typing import Any, Final, Generic, ParamSpec, Protocol, Self, TypedDict, TypeVar, Unpack, overload

import gimmal
from gimmal.system.signatures import evaluate, signature_of
from gimmal.worker.unique import digest_of, produce_unique

P = ParamSpec("P")
T = TypeVar("T")
Result_co = TypeVar("Result_co", covariant=True)
Runner = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine in the event loop of the jobs, and returns its result."""

TIME_LIMIT_S: Final = 600.0
_STATUS_EVERY_S: Final = 1.0  # a result wakes its caller at once, but a failure writes no key that could
_SUPPRESSED: Final = "a hook of `app.around` has suppressed the error of the job: let it raise the error again"


class JobOptions(gimmal.QueueSettings, total=False):
    """The options of `App.job` and `App.periodic`: those below, and all `QueueSettings`, such as `max_retries`.

    Attributes:
        name: the name of the job. The default is the name of the function, without its module.
        time_limit: an attempt fails after this many seconds. The default is ten minutes, and None means no limit.
        concurrency: the maximum number of these jobs that one process runs at a time, by default `--concurrency`.
            Plain jobs of all kinds together never exceed `--concurrency`.
        result_ttl: store the returned value for this many seconds, for `Job.result`.
        unique: while a job with the same arguments waits for its first attempt, `enqueue` adds none, and returns the
            id of that one, which keeps its options and headers. Jobs with the same arguments run one after the other.
    """

    name: str
    time_limit: float | timedelta | None
    concurrency: int
    result_ttl: float | timedelta
    unique: bool


class EnqueueOptions(TypedDict, total=False):
    """The options of `Job.using`, which are those of `Queue.produce`."""

    delay: float | timedelta
    expires: float | timedelta | None
    priority: int
    group_key: str | bytes | None
    dedup_id: str | bytes | None
    headers: Mapping[str, str] | None
    timeout: float | timedelta | None


class JobFailed(gimmal.GimmalError):
    """`Job.result` has found no result, and none will come. `status` is the job's `MessageInfo`.

    Example:
        ```python
        app = gimmal.App("shop", url=seeds)
        count = app.job(lambda: 7, name="count", result_ttl=60)
        job_id = count.enqueue()
        count.queue.cancel(job_id)
        try:
            count.result(job_id)
        except gimmal.JobFailed as error:
            assert error.status.state == "cancelled"
        app.db.close()
        ```
    """

    def __init__(self, message: str, status: gimmal.MessageInfo) -> None:
        super().__init__(message)
        self.status = status


class _App(Protocol):
    """What a job needs of its `App`."""

    name: str
    headers: Callable[[], Mapping[str, str]]

    @property
    def db(self) -> gimmal.Client: ...

    async def db_async(self) -> gimmal.AsyncClient: ...

    def _enter_attempt(self, message: gimmal.Message) -> AbstractContextManager[Any]: ...


def in_seconds(duration: T | timedelta) -> T | float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


class Job(Generic[P, Result_co]):
    """A function that `gimmal worker` runs with the arguments that you enqueue. Create it with `App.job`.

    Calling the job runs the function directly. A transactional job then gets a transaction of its own.

    Example:
        ```python
        app = gimmal.App("shop", url=seeds)

        @app.job
        def greet(name: str, greeting: str = "Hello") -> str:
            return f"{greeting}, {name}"

        job_id = greet.using(delay=60).enqueue("Ada", greeting="Welcome")
        assert greet.status(job_id).state == "delayed"
        assert greet("Grace") == "Hello, Grace"
        app.db.close()
        ```
    """

    def __init__(
        self, app: _App, function: Callable[..., Any], options: Mapping[str, Any], schedule: Mapping[str, Any] | None
    ) -> None:
        functools.update_wrapper(self, function, updated=())
        self._app, self._function, self._schedule = app, function, schedule
        self._settings = settings = dict(options)  # what remains are those of the queue
        self.name: str = settings.pop("name", None) or function.__name__
        # A function may stop being periodic. It must then inherit neither the schedule nor the limit of one message.
        self._queue_name = f"{app.name}.{self.name}{'.periodic' if schedule else ''}"
        self._concurrency: int | None = settings.pop("concurrency", None)
        self._time_limit_s: float | None = in_seconds(settings.pop("time_limit", TIME_LIMIT_S))
        self._result_ttl_s: float | None = in_seconds(settings.pop("result_ttl", None))
        self._is_unique = bool(settings.pop("unique", False))
        self._is_transactional = bool(settings.pop("transaction", False))
        self._is_async = inspect.iscoroutinefunction(function)
        self._enqueue_options: dict[str, Any] = {}
        self._signature = self._checked(signature_of(function))
        # Annotations are evaluated at their first use, because a class may be defined below the function.
        self._payload_type = functools.cache(self._evaluate_parameters)
        self._result_type = functools.cache(lambda: self._evaluate(self._signature.return_annotation))

    def _checked(self, signature: inspect.Signature) -> inspect.Signature:
        """Return the signature of `enqueue`. Raise TypeError at import for a mistake that would fail each attempt."""
        every = list(signature.parameters.values())
        given = every[1:] if self._is_transactional else every
        numbers = {"concurrency": self._concurrency, "time_limit": self._time_limit_s, "result_ttl": self._result_ttl_s}
        if unknown := self._settings.keys() - gimmal.QueueSettings.__optional_keys__:
            problem = f"there is no option {min(unknown)!r}"
        elif wrong := [name for name, number in numbers.items() if number is not None and not 0 < number < math.inf]:
            problem = f"{wrong[0]} must be a finite number above 0"
        elif inspect.isgeneratorfunction(self._function) or inspect.isasyncgenfunction(self._function):
            problem = "a generator function does not run when it is called. Use return instead of yield"
        elif self._is_transactional and (not every or every[0].kind > inspect.Parameter.POSITIONAL_OR_KEYWORD):
            problem = "with transaction=True, it needs a first parameter for the transaction"
        elif any(one.kind not in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY) for one in given):
            problem = "arguments are stored by name, so it cannot have *args, **kwargs or /. Pass a list or a dict"
        elif self._schedule and any(one.default is one.empty for one in given):
            problem = "each parameter of a periodic job needs a default"
        else:
            return signature.replace(parameters=given)
        raise TypeError(f"cannot register the job {self.name!r}: {problem}")

    def _evaluate(self, annotation: Any) -> Any:
        if annotation is inspect.Parameter.empty:
            return Any
        try:
            hint = evaluate(annotation, self._function)
        except NameError as error:
            raise TypeError(f"the job {self.name!r} needs its annotations at run time: {error}") from None
        return Any if hint is NoneType else hint

    def _evaluate_parameters(self) -> Any:
        parameters = self._signature.parameters.values()
        return inspect.Signature([one.replace(annotation=self._evaluate(one.annotation)) for one in parameters])

    def __repr__(self) -> str:
        return f"<job {self.name!r}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Result_co:
        if not self._is_transactional:
            result: Result_co = self._function(*args, **kwargs)
        else:
            transact: Any = self._transact_async if self._is_async else self._app.db.transact
            result = transact(lambda tx: self._function(tx, *args, **kwargs))
        return result

    @property
    def queue(self) -> gimmal.Queue[dict[str, Any]]:
        """The job's queue, for all other calls, such as `cancel`, `peek` and `pause`. Reading this connects."""
        return self._app.db.queue(self._queue_name, type=self._payload_type(), **self._settings)

    async def queue_async(self) -> gimmal.AsyncQueue[dict[str, Any]]:
        """Return the job's queue for asyncio."""
        return (await self._app.db_async()).queue(self._queue_name, type=self._payload_type(), **self._settings)

    # -- enqueueing -------------------------------------------------------------------------------------------

    def using(self, **options: Unpack[EnqueueOptions]) -> Self:
        """Return this job with options for enqueueing, as in `send.using(delay=60).enqueue("ada@example.org")`.

        Raises:
            InvalidArgument: a unique job got `expires`, `dedup_id` or `group_key`. A request that joins the waiting job
                could be dropped by the first two, and would not keep its order.
        """
        if self._is_unique and (refused := options.keys() & {"expires", "dedup_id", "group_key"}):
            raise gimmal.InvalidArgument(f"the job {self.name!r} is unique, so it cannot have {min(refused)}")
        job = copy.copy(self)
        job._enqueue_options = {**self._enqueue_options, **options}
        return job

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Have a worker call the function with these arguments, and return the id of the job.

        Raises:
            TypeError: the arguments do not fit the function's parameters or annotations, or cannot be stored.
            GimmalError: as for `Queue.produce`.
        """
        request = self._request(args, kwargs)
        if not self._is_unique:
            return self.queue.produce(**request)
        parameters = self._signature.parameters
        digest = digest_of({name: one for name, one in request["payload"].items() if one != parameters[name].default})
        return produce_unique(self._app.db, self.queue, digest, in_seconds(request.get("delay", 0)), request)

    async def enqueue_async(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Do the same as `enqueue` in asyncio. Both work for plain and for `async` functions."""
        if self._is_unique:
            return await asyncio.to_thread(self.enqueue, *args, **kwargs)
        return await (await self.queue_async()).produce(**self._request(args, kwargs))

    def enqueue_in(
        self, tx: gimmal.Transaction | gimmal.AsyncTransaction, /, *args: P.args, **kwargs: P.kwargs
    ) -> gimmal.ProducedMessage:
        """Enqueue the job if a transaction commits. The result has the job's `id` after the commit.

        Raises:
            TypeError: as for `enqueue`.
            InvalidArgument: the job is unique, or has a `timeout` from `using`. A transaction can honour neither.
        """
        if self._is_unique or "timeout" in self._enqueue_options:
            raise gimmal.InvalidArgument(f"a transaction cannot enqueue {self.name!r} with unique=True or a timeout")
        queue: Any = tx.queue(self._queue_name, type=self._payload_type(), **self._settings)
        return tx.produce(queue, **self._request(args, kwargs))

    def _request(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments for `produce`. Defaults are left out, because an older worker may lack the parameter."""
        try:
            payload = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            advice = "; options go to using(...)" if kwargs.keys() & EnqueueOptions.__optional_keys__ else ""
            raise TypeError(f"cannot enqueue {self.name}{self._signature}: {error}{advice}") from None
        headers = {**self._app.headers(), **(self._enqueue_options.get("headers") or {})}
        return {**self._enqueue_options, "payload": payload, "headers": headers or None}

    # -- status and result ------------------------------------------------------------------------------------

    def status(self, job_id: str) -> gimmal.MessageInfo:
        """Return the state of a job, with its attempts and its last error, as `Queue.get` does.

        An id often comes from a URL, so a malformed one is no error: its state is "unknown".
        """
        queue = self.queue
        with suppress(gimmal.InvalidArgument):
            return queue.get(job_id)
        return gimmal.MessageInfo(job_id, "unknown", None, None)

    async def status_async(self, job_id: str) -> gimmal.MessageInfo:
        """Do the same as `status` in asyncio."""
        queue = await self.queue_async()
        with suppress(gimmal.InvalidArgument):
            return await queue.get(job_id)
        return gimmal.MessageInfo(job_id, "unknown", None, None)

    @overload
    def result(self: "Job[P, Coroutine[Any, Any, T]]", job_id: str, timeout: float | timedelta = ...) -> T: ...
    @overload
    def result(self, job_id: str, timeout: float | timedelta = ...) -> Result_co: ...
    def result(self, job_id: str, timeout: float | timedelta = math.inf) -> Any:
        """Wait until a job is completed, and return what its function has returned, with the annotated type.

        Raises:
            JobFailed: the job is dead, cancelled, expired or unknown, or its result is older than `result_ttl`.
            TimeoutError: the job has not ended within `timeout` seconds. With 0, the call does not wait.
            InvalidArgument: the job has no `result_ttl`.
        """
        db, key, give_up_at = self._app.db, self._result_key(job_id), time.monotonic() + in_seconds(timeout)
        while True:
            status = self.status(job_id)  # first: if it says "completed", the result is there
            if found := db.get_versioned(key, type=self._result_type()):
                return found[0]
            db.watch_any({key: 0}, timeout=self._wait_s(status, give_up_at))

    @overload
    async def result_async(
        self: "Job[P, Coroutine[Any, Any, T]]", job_id: str, timeout: float | timedelta = ...
    ) -> T: ...
    @overload
    async def result_async(self, job_id: str, timeout: float | timedelta = ...) -> Result_co: ...
    async def result_async(self, job_id: str, timeout: float | timedelta = math.inf) -> Any:
        """Do the same as `result` in asyncio."""
        db = await self._app.db_async()
        key, give_up_at = self._result_key(job_id), time.monotonic() + in_seconds(timeout)
        while True:
            status = await self.status_async(job_id)
            if found := await db.get_versioned(key, type=self._result_type()):
                return found[0]
            await db.watch_any({key: 0}, timeout=self._wait_s(status, give_up_at))

    def _result_key(self, job_id: str) -> str:
        """The hash tag is that of the job's shard, so that the result and the ack commit in a single partition."""
        if self._result_ttl_s is None:
            raise gimmal.InvalidArgument(f"the job {self.name!r} stores no results: give its decorator a result_ttl")
        shard, _, number = job_id[:64].partition("-")  # a longer one is malformed, and must still give a valid key
        return f"{self._app.name}.result:{{{self._queue_name}/{shard}}}:{number}"

    def _wait_s(self, status: gimmal.MessageInfo, give_up_at: float) -> float:
        """Return how long to wait for a missing result before the next look at the status."""
        text = f"job {self.name} {status.id} is {status.state}"
        if status.state == "completed":
            raise JobFailed(f"{text}, but its result has expired, or it was acknowledged without one", status)
        if status.state not in ("waiting", "delayed", "running"):
            raise JobFailed(f"{text}: {status.last_error or 'it has no result'}", status)
        if (left_s := give_up_at - time.monotonic()) <= 0:
            raise TimeoutError(f"{text}, and has no result yet")
        return min(left_s, _STATUS_EVERY_S)

    # -- running ----------------------------------------------------------------------------------------------

    def _run(self, message: gimmal.Message, *, run: Runner, batch: bool) -> Any:
        """Make one attempt. The commit follows the hooks, so that an error in one of them also prevents it."""

        def call(*tx: gimmal.Transaction) -> Any:
            with self._app._enter_attempt(message):
                value = self._function(*tx, **message.payload)
                return run(value) if inspect.iscoroutine(value) else value  # a plain decorator can hide an `async`
            raise RuntimeError(_SUPPRESSED)

        if self._is_transactional:
            return self._app.db.transact(lambda tx: self._complete(tx, message, call(tx), batch=batch))
        value = call()
        if self._result_ttl_s is not None:
            with self._app.db.transaction() as tx:
                self._complete(tx, message, value, batch=batch)
        return value

    async def _run_async(self, message: gimmal.Message, *, batch: bool) -> Any:
        async def call(*tx: gimmal.AsyncTransaction) -> Any:
            with self._app._enter_attempt(message):
                return await self._function(*tx, **message.payload)
            raise RuntimeError(_SUPPRESSED)

        async def attempt(tx: gimmal.AsyncTransaction) -> Any:
            return self._complete(tx, message, await call(tx), batch=batch)

        if self._is_transactional:
            return await self._transact_async(attempt)
        value = await call()
        if self._result_ttl_s is not None:
            async with (await self._app.db_async()).transaction() as tx:
                self._complete(tx, message, value, batch=batch)
        return value

    async def _transact_async(self, function: Callable[[gimmal.AsyncTransaction], Any]) -> Any:
        return await (await self._app.db_async()).transact(function)

    def _complete(
        self, tx: gimmal.Transaction | gimmal.AsyncTransaction, message: gimmal.Message, value: T, *, batch: bool
    ) -> T:
        """Add the result and the ack to a transaction."""
        if self._result_ttl_s is not None:
            try:
                tx.set(self._result_key(message.id), value, ttl=self._result_ttl_s, type=self._result_type())
            except Exception as error:  # nothing was sent, so each retry would end in the same way
                raise gimmal.Reject(f"the result cannot be stored: {error}") from error
        tx.ack(message, batch=batch)
        return value
