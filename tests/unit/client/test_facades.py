"""The sync and the async client have the same methods, parameters and documentation."""

import asyncio
import collections.abc
import inspect
from concurrent import futures
from typing import Any, get_args, get_origin

import pytest

import gimmal
from gimmal.client.aio.client import AsyncClient
from gimmal.client.aio.consumer import AsyncConsumer
from gimmal.client.aio.queue import AsyncQueue
from gimmal.client.aio.subscription import AsyncSubscription
from gimmal.client.sync.client import Client
from gimmal.client.sync.consumer import Consumer
from gimmal.client.sync.queue import Queue
from gimmal.client.sync.subscription import Subscription

ONLY_SYNC = {"map"}
WITHOUT_TRIPS = {"queue", "lock", "cached", "transaction", "is_closed"}
FOR_EACH = {"subscribe": (Subscription, AsyncSubscription)}
"""Methods whose results differ between the clients."""

WITH_A_FUNCTION = {"transact"}
"""Methods whose first argument is a function for threads, and a coroutine function for asyncio."""

FACADES = (Client, AsyncClient)


def text_of(thing: Any) -> str:
    """Return a docstring without its example, which differs between threads and asyncio."""
    return (inspect.getdoc(thing) or "").partition("Example:")[0]


def methods(facade: type) -> dict[str, Any]:
    """Return the public methods of a class, with inherited ones."""
    members = {name: member for base in reversed(facade.__mro__) for name, member in vars(base).items()}
    return {name: member for name, member in members.items() if not name.startswith("_")}


def parameters(function: Any) -> list[tuple[str, Any, Any, Any]]:
    found = inspect.signature(function).parameters.values()
    return [(one.name, one.kind, one.default, one.annotation) for one in found]


def returned(function: Any) -> Any:
    """Return the result type of a call after it is awaited or iterated."""
    annotation = inspect.signature(function).return_annotation
    if get_origin(annotation) in (collections.abc.AsyncIterator, collections.abc.Iterator):
        return ("iterator", *get_args(annotation))
    return annotation


def test_both_clients_have_the_same_methods() -> None:
    assert methods(Client).keys() - ONLY_SYNC == methods(AsyncClient).keys()
    assert methods(Client).keys() >= ONLY_SYNC
    assert {"queue", "consume", "publish", "cluster", "close"} <= methods(AsyncClient).keys()


@pytest.mark.parametrize("name", sorted(methods(AsyncClient).keys() - WITHOUT_TRIPS))
def test_a_method_is_the_same_in_both_clients(name: str) -> None:
    waiting, awaited = methods(Client)[name], methods(AsyncClient)[name]
    first = 2 if name in WITH_A_FUNCTION else 0
    assert parameters(waiting)[first:] == parameters(awaited)[first:]
    assert (returned(waiting), returned(awaited)) == FOR_EACH.get(name, (returned(waiting),) * 2)
    assert inspect.getdoc(waiting)
    assert not inspect.iscoroutinefunction(waiting)
    is_iterated = get_origin(inspect.signature(awaited).return_annotation) is collections.abc.AsyncIterator
    assert inspect.iscoroutinefunction(awaited) or is_iterated


@pytest.mark.parametrize("name", sorted(methods(AsyncClient).keys() - {"close", "lock"}))
def test_a_method_has_the_same_docstring_in_both_clients(name: str) -> None:
    assert text_of(methods(Client)[name]) == text_of(methods(AsyncClient)[name])


OPERATIONS = sorted(methods(AsyncClient).keys() - {"close", "consume", "counters"} - WITHOUT_TRIPS)


@pytest.mark.parametrize("name", OPERATIONS)
def test_every_operation_takes_a_timeout_by_name(name: str) -> None:
    parameter = inspect.signature(methods(Client)[name]).parameters["timeout"]
    assert parameter.kind is inspect.Parameter.KEYWORD_ONLY
    assert parameter.default is None


def test_both_connect_functions_have_the_same_parameters() -> None:
    ways = (gimmal.connect, gimmal.connect_async, Client, AsyncClient)
    first, *others = [parameters(way) for way in ways]
    assert others == [first] * 3
    assert [name for name, *_ in first] == ["seeds", "timeout", "network", "serializer", "key"]
    assert inspect.signature(gimmal.connect).return_annotation is Client
    assert inspect.signature(gimmal.connect_async).return_annotation is AsyncClient


def test_every_public_name_has_a_docstring() -> None:
    for thing in (gimmal.connect, gimmal.connect_async, *FACADES):
        assert inspect.getdoc(thing)
    for facade in FACADES:
        for name, method in methods(facade).items():
            assert inspect.getdoc(method), f"{facade.__name__}.{name}"


def test_the_public_names_are_loaded_when_they_are_used() -> None:
    assert gimmal.Client is Client
    assert gimmal.AsyncClient is AsyncClient
    assert gimmal.errors.NoRoute is not None
    with pytest.raises(AttributeError, match="'nonsense'"):
        gimmal.nonsense  # noqa: B018 - reading it is the test


# -- channels


def test_both_subscriptions_have_the_same_methods() -> None:
    assert methods(Subscription).keys() == methods(AsyncSubscription).keys() == {"get", "unsubscribe"}
    for name in ("get", "unsubscribe"):
        waiting, awaited = methods(Subscription)[name], methods(AsyncSubscription)[name]
        assert parameters(waiting) == parameters(awaited)
        assert returned(waiting) == returned(awaited)
        assert text_of(waiting) == text_of(awaited)
        assert inspect.iscoroutinefunction(awaited)


# -- queues


CONSUMES = {"consume", "consume_many"}  # their `timeout` is the time to wait for a message


def test_both_clients_create_queues_in_the_same_way() -> None:
    waiting, awaited = Client.queue, AsyncClient.queue
    assert parameters(waiting) == parameters(awaited)
    assert text_of(waiting) == text_of(awaited)


def test_both_queues_have_the_same_methods() -> None:
    assert methods(Queue).keys() == methods(AsyncQueue).keys()
    assert methods(Consumer).keys() == methods(AsyncConsumer).keys()


@pytest.mark.parametrize("name", sorted(methods(AsyncQueue).keys() - {"name"}))
def test_a_method_is_the_same_in_both_queues(name: str) -> None:
    waiting, awaited = methods(Queue)[name], methods(AsyncQueue)[name]
    assert parameters(waiting) == parameters(awaited)
    assert text_of(waiting) == text_of(awaited)
    if name == "start_consumer":
        assert (returned(waiting), returned(awaited)) == (Consumer, AsyncConsumer)
    elif name == "submit":
        assert (returned(waiting), returned(awaited)) == (futures.Future[str], asyncio.Future[str])
    else:
        assert returned(waiting) == returned(awaited)
    assert not inspect.iscoroutinefunction(waiting)
    assert inspect.iscoroutinefunction(awaited)
    timeout = inspect.signature(waiting).parameters["timeout"]
    if name in CONSUMES:
        assert timeout.default == 5.0
    else:
        assert (timeout.kind, timeout.default) == (inspect.Parameter.KEYWORD_ONLY, None)


@pytest.mark.parametrize("name", sorted(methods(AsyncConsumer)))
def test_a_method_is_the_same_in_both_consumers(name: str) -> None:
    waiting, awaited = methods(Consumer)[name], methods(AsyncConsumer)[name]
    assert parameters(waiting) == parameters(awaited)
    assert returned(waiting) == returned(awaited)
    assert text_of(waiting) == text_of(awaited)
    assert inspect.iscoroutinefunction(awaited)


def test_every_type_of_queues_is_exported() -> None:
    names = {"AsyncConsumer", "AsyncQueue", "Consumer", "DeadLetter", "Message", "MessageStatus", "Queue"}
    assert names <= set(gimmal.__all__)
    for name in names:
        assert inspect.getdoc(getattr(gimmal, name))
