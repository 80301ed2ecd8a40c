"""`App` and its decorators, with which an application registers functions as background jobs and enqueues them.

Each job has its own queue, so a worker never receives a job that its code does not know.
"""

import functools
import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypedDict, TypeVar, Unpack, get_type_hints, overload

import gimmal

Payload = TypeVar("Payload")
Rest = ParamSpec("Rest")
Result = TypeVar("Result")

TIME_LIMIT_S: Final = 600.0


class JobOptions(gimmal.QueueSettings, total=False):
    """The options of `App.job` and `App.periodic`: those below, and all `QueueSettings`, such as `max_retries`.

    Attributes:
        name: the name of the job and of its queue. The default is the name of the function, without its module.
        time_limit: an attempt fails after this many seconds. The default is ten minutes, and None means no limit.
        concurrency: how many of these jobs one process runs at a time. It replaces `--concurrency`.
    """

    name: str
    time_limit: float | timedelta | None
    concurrency: int


class EnqueueOptions(TypedDict, total=False):
    """The options of `Job.enqueue`, which are those of `Queue.produce`."""

    delay: float | timedelta
    expires: float | timedelta | None
    priority: int
    group_key: str | bytes | None
    dedup_id: str | bytes | None
    headers: Mapping[str, str] | None
    timeout: float | timedelta | None


class Job(Generic[Payload, Rest, Result]):
    """A function that `gimmal worker` runs for each payload that you enqueue. Create it with `App.job`.

    Calling the job runs the function directly, which is useful in tests.

    Example:
        ```python
        app = gimmal.App(seeds)

        @app.job
        def greet(name: str) -> str:
            return f"Hello, {name}"

        job_id = greet.enqueue("Ada", delay=60)
        assert greet.status(job_id).state == "delayed"
        assert greet("Grace") == "Hello, Grace"
        app.db.close()
        ```
    """

    def __init__(
        self,
        app: "App",
        function: Callable[Concatenate[Payload, Rest], Result],
        options: JobOptions,
        schedule: Mapping[str, Any] | None = None,
    ) -> None:
        functools.update_wrapper(self, function, updated=())
        self._app, self._function, self._schedule = app, function, schedule
        self._settings: dict[str, Any] = dict(options)
        self.name: str = self._settings.pop("name", None) or function.__name__
        # A function may stop being periodic. It must then inherit neither the schedule nor the limit of one message.
        self._queue_name = f"{self.name}.periodic" if schedule else self.name
        self._concurrency: int | None = self._settings.pop("concurrency", None)
        limit = self._settings.pop("time_limit", TIME_LIMIT_S)
        self._time_limit_s: float | None = limit.total_seconds() if isinstance(limit, timedelta) else limit
        self._is_async = inspect.iscoroutinefunction(function)
        self._parameters = list(inspect.signature(function).parameters.values())
        self._check()

    def _check(self) -> None:
        """Raise TypeError at import for a mistake that would otherwise fail each attempt."""
        # Only its name asks for the message, so that `def add(a, b)` does not receive one as `b`.
        names = [one.name if one.kind <= one.POSITIONAL_OR_KEYWORD else "" for one in self._parameters]
        if unknown := self._settings.keys() - gimmal.QueueSettings.__optional_keys__:
            problem = f"there is no option {min(unknown)!r}"
        elif inspect.isgeneratorfunction(self._function) or inspect.isasyncgenfunction(self._function):
            problem = "a generator function does not run when it is called. Use return instead of yield"
        elif self._schedule and names not in ([], ["message"]):
            problem = "the parameters of a periodic job must be () or (message)"
        elif not self._schedule and not (any(names) and names[1:] in ([], ["message"])):
            problem = "its parameters must be (payload) or (payload, message). Put several values into a dataclass"
        else:
            return
        raise TypeError(f"cannot register the job {self.name!r}: {problem}")

    def __repr__(self) -> str:
        return f"<job {self.name!r}>"

    def __call__(self, payload: Payload, /, *args: Rest.args, **kwargs: Rest.kwargs) -> Result:
        return self._function(payload, *args, **kwargs)

    def enqueue(self, payload: Payload, **options: Unpack[EnqueueOptions]) -> str:
        """Add a job to the queue, and return its id. The options and errors are those of `Queue.produce`."""
        return self.queue.produce(payload, **options)

    async def enqueue_async(self, payload: Payload, **options: Unpack[EnqueueOptions]) -> str:
        """Do the same as `enqueue` in asyncio. Both work for plain and for `async` functions."""
        return await (await self.queue_async()).produce(payload, **options)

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

    @property
    def queue(self) -> gimmal.Queue[Payload]:
        """The job's queue, for all other calls: `tx.produce(job.queue, payload)` enqueues in a transaction."""
        return self._app.db.queue(self._queue_name, type=self._payload_type, **self._settings)

    async def queue_async(self) -> gimmal.AsyncQueue[Payload]:
        """Return the job's queue for asyncio."""
        return (await self._app.db_async()).queue(self._queue_name, type=self._payload_type, **self._settings)

    @functools.cached_property
    def _payload_type(self) -> Any:
        """Evaluated late and alone: it may be defined below the function, and other annotations not at all."""
        if self._schedule or self._parameters[0].annotation is inspect.Parameter.empty:
            return Any
        holder = SimpleNamespace(__annotations__={"payload": self._parameters[0].annotation})
        names = getattr(inspect.unwrap(self._function), "__globals__", {})
        return get_type_hints(holder, names, include_extras=True)["payload"]

    def _handle(self, message: gimmal.Message) -> Any:
        function: Callable[..., Any] = self._function
        arguments = [message] if self._schedule else [message.payload, message]
        return function(*arguments[: len(self._parameters)])


class App:
    """The jobs of an application, which `gimmal worker module:name` runs.

    `url` is the address of the store, as for `gimmal.connect`, and by default that in GIMMAL_URL. Nothing connects
    before the first call that needs the store, so you can create the app and its jobs when a module is imported.

    Example:
        ```python
        app = gimmal.App(seeds)

        @app.job(max_retries=5, time_limit=30)
        def deposit(cents: int, message: gimmal.Message) -> None:
            with app.db.transaction() as tx:  # applied once, even if the job runs twice
                tx.incr("balance", cents)
                tx.ack(message)

        @app.periodic(cron="0 3 * * *")
        async def pay_interest() -> None:
            await deposit.enqueue_async(5)
        ```
    """

    def __init__(self, url: str | None = None) -> None:
        self.url = url
        self._jobs: dict[str, Job[Any, ..., Any]] = {}

    @property
    def db(self) -> gimmal.Client:
        """The client of this process, from `gimmal.shared`. Jobs share it with the worker, so they leave it open."""
        return gimmal.shared(self.url)

    async def db_async(self) -> gimmal.AsyncClient:
        """Return the client of the running event loop, from `gimmal.shared_async`."""
        return await gimmal.shared_async(self.url)

    @overload
    def job(
        self, function: Callable[Concatenate[Payload, Rest], Result], /, **options: Unpack[JobOptions]
    ) -> Job[Payload, Rest, Result]: ...

    @overload
    def job(
        self, /, **options: Unpack[JobOptions]
    ) -> Callable[[Callable[Concatenate[Payload, Rest], Result]], Job[Payload, Rest, Result]]: ...

    def job(self, function: Callable[..., Any] | None = None, /, **options: Unpack[JobOptions]) -> Any:
        """Turn a plain or `async` function into a `Job`: use `@app.job`, or `@app.job(...)` with `JobOptions`.

        The first parameter of the function receives the payload. Its annotation becomes the `type` of the queue, which
        needs `gimmal[pydantic]`. A second parameter with the name `message` receives the `Message`.

        The job is completed when the function returns, and retried when it raises. What it returns is not stored.

        Raises:
            TypeError: the function has other parameters, or an option is unknown.
            InvalidArgument: the app already has a job with this name.
        """
        if function is None:
            return functools.partial(self.job, **options)
        return self._add(Job(self, function, options))

    def periodic(
        self,
        *,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | None = None,
        **options: Unpack[JobOptions],
    ) -> Callable[[Callable[Rest, Result]], Callable[Rest, Result]]:
        """Have one of the workers call a function at recurring times, which you give as for `Queue.schedule`.

        The function has no parameter, or one with the name `message`. A time is skipped while the previous run still
        waits, runs or is being retried. So runs do not overlap, and no backlog builds up while the workers are down.
        The job's queue has its name with the suffix `.periodic`.
        """

        def register(function: Callable[..., Result]) -> Callable[..., Result]:
            schedule = {"every": every, "cron": cron, "timezone": timezone}
            self._add(Job(self, function, {"max_length": 1, "concurrency": 1, **options}, schedule))
            return function

        return register

    def _add(self, job: Job[Any, ..., Any]) -> Job[Any, ..., Any]:
        if self._jobs.setdefault(job.name, job) is not job:
            raise gimmal.InvalidArgument(f"cannot register a second job {job.name!r}: choose another name with name=")
        return job
