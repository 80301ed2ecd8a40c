"""Every duration of the public API takes a `timedelta`. The parameters are found by their signatures."""

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from typing import Any, get_args, get_type_hints

import pytest

import gimmal
import gimmal.testing
from gimmal.client.aio.pages import AsyncPages
from gimmal.client.sync.pages import Pages
from gimmal.errors import GimmalError, QueueNotFound, WrongType
from gimmal.testing import LocalCluster
from tests.integration.client.test_numeric_arguments import calls_of

OTHER_FLOATS = {"amount", "mapping", "min", "max", "rate", "since", "begun_at", "ended_at"}
"""Parameters that are scores, rates or points in time."""

CREATED_BY_USERS = {"Client", "AsyncClient", "LocalCluster"}
"""The classes whose constructors are public."""


def public_parameters() -> Iterator[tuple[str, str, Any]]:
    """Yield (function, parameter, annotation) for all public functions, methods and queue settings."""
    yield from (("QueueSettings", *setting) for setting in get_type_hints(gimmal.QueueSettings).items())
    for module in (gimmal, gimmal.testing):
        for name in module.__all__:
            found = getattr(module, name)
            members = inspect.getmembers(found) if inspect.isclass(found) else [("", found)]
            for member, function in members:
                is_public = name in CREATED_BY_USERS if member == "__init__" else not member.startswith("_")
                if inspect.isfunction(function) and is_public:
                    for parameter in inspect.signature(function).parameters.values():
                        yield f"{name}.{member}", parameter.name, parameter.annotation


DURATIONS = {name for _, name, hint in public_parameters() if timedelta in get_args(hint)}


def test_each_float_is_a_duration_or_known_to_be_none() -> None:
    only_floats = [
        (function, name)
        for function, name, hint in public_parameters()
        if float in (hint, *get_args(hint)) and timedelta not in get_args(hint) and name not in OTHER_FLOATS
    ]
    assert only_floats == []
    assert {"ttl", "timeout", "lease", "delay", "expires", "every", "max_age", "retention"} <= DURATIONS


LAST = {"delete": 1, "close": 2}
"""The order of the methods that end their object."""


class Observed(timedelta):
    """A duration that shows whether it was used."""

    is_used = False

    def total_seconds(self) -> float:
        self.is_used = True
        return super().total_seconds()


async def call_with_timedeltas(target: object, prefix: str) -> None:
    """Call each method of a target once for each of its durations."""
    calls = sorted(calls_of(target, prefix), key=lambda call: LAST.get(call[0].func.__name__, 0))
    for method, name, arguments in calls:
        if name not in DURATIONS:
            continue
        if isinstance(target, gimmal.AsyncClient) and "function" in arguments:
            arguments["function"] = finished  # any coroutine function
        duration = Observed(milliseconds=100)
        try:
            await finished(method(**arguments | {name: duration}))
        except (GimmalError, TimeoutError) as error:  # such as a timeout, or a key of another type
            assert not isinstance(error, TypeError), (method, name)  # noqa: PT017 - most calls raise nothing
        assert duration.is_used, (method, name)


async def finished(result: Any) -> Any:
    """Return the result of a call of either client; of an iterator, the first item."""
    if inspect.isawaitable(result):
        return await result
    if isinstance(result, AsyncPages):
        return await anext(result, None)
    return next(result, None) if isinstance(result, Pages) else result


@pytest.mark.parametrize("connect", [gimmal.connect, gimmal.connect_async])
def test_each_call_takes_them(gimmal_cluster: LocalCluster, gimmal_prefix: str, connect: Any) -> None:
    async def use() -> None:
        db = await finished(connect(gimmal_cluster.seeds, timeout=timedelta(seconds=10)))
        try:
            queue = db.queue(gimmal_prefix + "queue")
            subscription = await finished(db.subscribe(gimmal_prefix))
            consumer = await finished(queue.start_consumer("c", print))
            with suppress(WrongType):  # its calls write values of all types to one key
                async with AsyncExitStack() as stack:
                    enter = stack.enter_context if connect is gimmal.connect else stack.enter_async_context
                    await call_with_timedeltas(await finished(enter(db.transaction())), gimmal_prefix)
            for target in (subscription, consumer, queue, db.lock(gimmal_prefix)):
                await call_with_timedeltas(target, gimmal_prefix)
            with suppress(QueueNotFound):  # it exists only if a consumer has created it again, or the call timed out
                await finished(queue.delete())  # with its schedule, also if the short timeout did not suffice
            await call_with_timedeltas(db, gimmal_prefix)
        finally:
            await finished(db.close())

    asyncio.run(use())


def test_they_mean_the_same_as_seconds(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    gimmal_cluster.wait_healthy(timedelta(minutes=1))
    with gimmal_cluster.connect() as db:
        db.set(gimmal_prefix, 1, ttl=timedelta(days=1, hours=1))
        assert 86_400 < db.ttl(gimmal_prefix) <= 90_000
        db.queue(gimmal_prefix, lease=timedelta(minutes=1, milliseconds=500)).produce(1)
        assert [queue.settings["lease"] for queue in db.queues() if queue.name == gimmal_prefix] == [60.5]
