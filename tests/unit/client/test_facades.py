"""The classes for threads and for asyncio offer the same calls.

Most methods for threads are generated, and `tests/test_unasync.py` checks those. These tests compare the ones that are
written twice by hand.
"""

import inspect
from collections.abc import Callable
from typing import Any

import pytest

import gimmal
from gimmal import AsyncClient, AsyncConsumer, AsyncQueue, AsyncSubscription, Client, Consumer, Subscription

WRITTEN_TWICE = [(Consumer, AsyncConsumer), (Subscription, AsyncSubscription)]

WITHOUT_A_REQUEST = {"queue", "lock", "ephemeral", "cached", "transaction", "counters", "is_closed"}
WITH_A_TIME_TO_WAIT = {"close", "consume", "consume_many", "blpop", "brpop", "blmove"}
"""Their `timeout` is the time to wait for handlers, a message or an item."""


def public_names(kind: type) -> list[str]:
    return [name for name in dir(kind) if not name.startswith("_")]


def parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    return list(inspect.signature(function).parameters.values())


def test_both_clients_have_the_same_methods_except_map() -> None:
    assert set(public_names(Client)) == set(public_names(AsyncClient))
    assert inspect.signature(Client.close) == inspect.signature(AsyncClient.close)


def test_all_ways_to_connect_have_the_same_parameters() -> None:
    ways = (gimmal.connect, gimmal.connect_async, Client, AsyncClient)
    first, *others = [parameters(way) for way in ways]
    assert others == [first] * 3
    names = [parameter.name for parameter in first]
    assert names == ["seeds", "timeout", "network", "serializer", "key_file", "cluster_id"]
    assert inspect.signature(gimmal.connect).return_annotation is Client
    assert inspect.signature(gimmal.connect_async).return_annotation is AsyncClient


@pytest.mark.parametrize(("for_threads", "for_asyncio"), WRITTEN_TWICE)
def test_twins_have_the_same_methods_and_docstrings(for_threads: type, for_asyncio: type) -> None:
    assert public_names(for_threads) == public_names(for_asyncio)
    for name in public_names(for_threads):
        blocking, awaited = getattr(for_threads, name), getattr(for_asyncio, name)
        assert inspect.signature(blocking) == inspect.signature(awaited)
        assert inspect.getdoc(blocking) == inspect.getdoc(awaited)
        assert inspect.iscoroutinefunction(awaited)


@pytest.mark.parametrize("kind", [AsyncClient, AsyncQueue])
def test_every_operation_takes_a_timeout_by_name(kind: type) -> None:
    for name in sorted(set(public_names(kind)) - WITHOUT_A_REQUEST - WITH_A_TIME_TO_WAIT - {"name"}):
        timeout = inspect.signature(getattr(kind, name)).parameters["timeout"]
        assert (timeout.kind, timeout.default) == (inspect.Parameter.KEYWORD_ONLY, None), name
