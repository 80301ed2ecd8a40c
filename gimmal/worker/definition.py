"""What a decorator has said about a job, checked at import. Both the producer's `Job` and the worker read it.

Each job has its own queue, so a worker never receives a job that its code does not know. The names of the queue and of
all keys begin with that of the app.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import cached_property
from types import NoneType
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakKeyDictionary

from gimmal.client.aio.client import AsyncClient
from gimmal.client.aio.queue import AsyncQueue
from gimmal.client.aio.transaction import AsyncTransaction
from gimmal.client.calls.arguments import QueueSettings, check_declaration, count_of, parse_queue_name, settings_of
from gimmal.client.calls.numbers import milliseconds
from gimmal.client.deliveries import Message, parse_id
from gimmal.client.queues.consumer_core import CONCURRENCY_MAX
from gimmal.client.sync.client import Client
from gimmal.client.sync.queue import Queue
from gimmal.client.sync.transaction import Transaction
from gimmal.errors import InvalidArgument
from gimmal.system.signatures import evaluate, signature_of
from gimmal.wire.limits import RETRIES_MAX, TTL_MS_MAX
from gimmal.worker.advice import advice_for
from gimmal.worker.origins import origin_of

T = TypeVar("T")
Q = TypeVar("Q", bound=Queue[Any] | AsyncQueue[Any])
Around = Callable[[Message], AbstractContextManager[object]]

TIME_LIMIT_S: Final = 600.0
PERIODIC_SUFFIX: Final = ".periodic"


class JobOptions(QueueSettings, total=False):
    """The options of `App.job` and `App.periodic`: those below, and all `QueueSettings`, such as `max_attempts`.

    Attributes:
        name: the name of the job. The default is the name of the function, without its module.
        route: a label, such as "gpu", that `--only` and `--except` match besides the name. It is no part of the
            queue's name, so you can change it while jobs wait.
        time_limit: an attempt fails after this many seconds. The default is ten minutes, and None means no limit.
        concurrency: the maximum number of these jobs that one process runs at a time, by default `--concurrency`.
            Plain jobs of all kinds together never exceed `--concurrency`.
        on_dead: a job that is enqueued each time that this one becomes a dead letter, also by a crash or the time
            limit. It gets the arguments for which it has parameters, the headers "dead-job" and "dead-error", and the
            dead job's tenant, unless `using` gives it another one or None.
        result_ttl: store the returned value for this many seconds, for `Job.result`.
        unique: while a job with the same arguments waits for its first attempt, `enqueue` adds none, and returns the
            id of that one, which keeps its options and headers. Jobs with the same arguments run one after the other.
    """

    name: str
    route: str
    time_limit: float | timedelta | None
    concurrency: int
    on_dead: Callable[..., object]
    result_ttl: float | timedelta
    unique: bool


class _App(Protocol):
    """What a job needs of its `App`."""

    name: str
    headers: Callable[[], Mapping[str, str]]

    @property
    def db(self) -> Client: ...

    async def db_async(self) -> AsyncClient: ...


class _PayloadType(inspect.Signature):
    """The type of a job's payloads. Each message looks it up in a cache, and a `Signature` is slow to hash."""

    __eq__ = object.__eq__
    __hash__ = object.__hash__


def in_seconds(duration: T | timedelta) -> T | float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


class Definition:
    """A function with its `JobOptions`. `schedule` has the rule of a periodic job, as keywords of `Queue.schedule`."""

    def __init__(
        self,
        app: _App,
        hooks: Sequence[Around],
        function: Callable[..., Any],
        options: Mapping[str, Any],
        schedule: Mapping[str, Any] | None,
    ) -> None:
        self.app = app
        self.hooks = hooks  # the app's own list, to which it may still add
        self.function = function
        self.origin = origin_of(function)
        self.schedule = schedule
        self.settings = settings = dict(options)  # what remains are those of the queue
        self.name: str = settings.pop("name", None) or function.__name__
        self.route = str(settings.pop("route", self.name))
        # A function may stop being periodic. It must then inherit neither the schedule nor the limit of one message.
        self.queue_name = f"{app.name}.{self.name}{PERIODIC_SUFFIX if schedule else ''}"
        self.concurrency: int | None = settings.pop("concurrency", None)
        self.time_limit_s: float | None = in_seconds(settings.pop("time_limit", TIME_LIMIT_S))
        self.result_ttl_s: float | None = in_seconds(settings.pop("result_ttl", None))
        self.on_dead: object = settings.pop("on_dead", None)
        self.is_unique = bool(settings.pop("unique", False))
        self.is_transactional = bool(settings.pop("transaction", False))
        self._queue_by_transaction = WeakKeyDictionary[object, Any]()
        self.is_async = inspect.iscoroutinefunction(function)
        try:
            self._check_options()
            self.signature = self._checked(signature_of(function))
        except (TypeError, InvalidArgument) as error:
            raise type(error)(f"cannot register the job {self.name!r}: {error}") from None

    def _check_options(self) -> None:
        if unknown := self.settings.keys() - QueueSettings.__optional_keys__:
            known = ", ".join(sorted(JobOptions.__optional_keys__ - {"max_retries"}))
            raise TypeError(f"there is no option {min(unknown)!r}{advice_for(unknown, f'. Use transaction, {known}')}")
        if "max_retries" in self.settings:
            retries = self.settings["max_retries"]
            attempts = retries + 1 if isinstance(retries, int) else RETRIES_MAX  # in Celery, None means no limit
            raise TypeError(
                f"instead of max_retries={retries}, write max_attempts={attempts}, which includes the first attempt"
            )
        if self.is_unique and self.settings.get("dedup_window") is not None:
            raise TypeError("a unique job takes no dedup_id, so it cannot have a dedup_window: give only one of them")
        if self.concurrency is not None:
            count_of("concurrency", self.concurrency, CONCURRENCY_MAX)
        for name, duration_s in ("time_limit", self.time_limit_s), ("result_ttl", self.result_ttl_s):
            if duration_s is not None:
                milliseconds(name, duration_s, TTL_MS_MAX, above_zero=True)
        queue_name = parse_queue_name(self.queue_name)
        check_declaration(queue_name, settings_of(queue_name, **self.settings))

    def _checked(self, signature: inspect.Signature) -> inspect.Signature:
        """Return the signature of `enqueue`. Raise TypeError at import for a mistake that would fail each attempt."""
        every = list(signature.parameters.values())
        given = every[1:] if self.is_transactional else every
        if every and every[0].name in ("self", "cls"):
            problem = "a worker has no object for a method. Write a function without self, which can use app.message"
        elif inspect.isgeneratorfunction(self.function) or inspect.isasyncgenfunction(self.function):
            problem = "a generator function does not run when it is called. Use return instead of yield"
        elif self.is_transactional and (not every or every[0].kind > inspect.Parameter.POSITIONAL_OR_KEYWORD):
            problem = "with transaction=True, it needs a first parameter for the transaction"
        elif any(one.kind not in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY) for one in given):
            problem = "arguments are stored by name, so it cannot have *args, **kwargs or /. Pass a list or a dict"
        elif self.schedule and any(one.default is one.empty for one in given):
            problem = "each parameter of a periodic job needs a default"
        else:
            return signature.replace(parameters=given)
        raise TypeError(problem)

    def evaluate(self, annotation: Any) -> Any:
        if annotation is inspect.Parameter.empty:
            return Any
        try:
            hint = evaluate(annotation, self.function)
        except NameError as error:
            raise TypeError(f"the job {self.name!r} needs its annotations at run time: {error}") from None
        return Any if hint is NoneType else hint

    @cached_property
    def result_type(self) -> Any:
        """Annotations are evaluated at their first use, because a class may be defined below the function."""
        return self.evaluate(self.signature.return_annotation)

    @cached_property
    def payload_type(self) -> Any:
        parameters = self.signature.parameters.values()
        return _PayloadType([one.replace(annotation=self.evaluate(one.annotation)) for one in parameters])

    def with_defaults(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        return {name: arguments.get(name, one.default) for name, one in self.signature.parameters.items()}

    def queue(self) -> Queue[dict[str, Any]]:
        return self.open_queue(self.app.db.queue, self.payload_type)

    async def queue_async(self) -> AsyncQueue[dict[str, Any]]:
        return self.open_queue((await self.app.db_async()).queue, self.payload_type)

    def queue_in(self, tx: Transaction | AsyncTransaction) -> Any:
        """A job may enqueue many others, and to open their queue takes longer than to add a message."""
        if (queue := self._queue_by_transaction.get(tx)) is None:
            queue = self._queue_by_transaction[tx] = self.open_queue(tx.queue, self.payload_type)
        return queue

    def open_queue(self, queue_of_client: Callable[..., Q], payload_type: Any) -> Q:
        """Return the job's queue. Workers choose its settings, or an old producer could undo a deployment."""
        queue = queue_of_client(self.queue_name, type=payload_type, **self.settings)
        queue._shards.defers_to_workers = True
        return queue

    def result_key(self, job_id: str) -> str:
        """The hash tag is that of the job's shard, so that the result and the ack commit in a single partition."""
        if self.result_ttl_s is None:
            raise InvalidArgument(f"the job {self.name!r} stores no results: give its decorator a result_ttl")
        try:
            shard, number = parse_id(self.queue_name.encode(), job_id)
        except InvalidArgument:
            shard = number = 0  # no job has this number, so a malformed or foreign id finds nothing
        return f"{self.app.name}.result:{{{self.queue_name}/{shard}}}:{number}"
