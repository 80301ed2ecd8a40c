"""One job of each kind, plain and `async`, for the test of the contract. They all do the same.

Each run notes in a file what it was given, and then changes all of that. The first run of a job waits until the test
opens the gate of its kind, and meets the event that the variable EVENT names. Files are in the current directory.

A kind with checkpoints has one before this work, and one after it. The kind `on_dead` dies instead of returning.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, TypedDict

import gimmal
from gimmal.store.queues.message import DROPPED_TEXT

EVENT = os.environ.get("EVENT")
COMMON: dict[str, Any] = {"max_attempts": 5, "backoff": 0.1, "time_limit": 3 if EVENT == "time_limit" else 600}
KINDS: dict[str, dict[str, Any]] = {
    "simple": {},
    "writes": {"transaction": True},
    "reads": {"transaction": True},
    "reads_with_result": {"transaction": True, "result_ttl": 3600},
    "result": {"result_ttl": 3600},
    "large_result": {"result_ttl": 3600},
    "unique": {"unique": True},
    "periodic": {"transaction": True, "cron": "0 0 29 2 *"},
    "checkpoints": {},
    "writes_with_checkpoints": {"transaction": True},
    "reads_with_checkpoints": {"transaction": True},
    "on_dead": {},
}
CENTS = 7
UNTOUCHED = f"cents=[{CENTS}] header=acme hooks=1"

Functions = tuple[Callable[..., Any], Callable[..., Any]]
"""The plain and the `async` function of a kind."""

_HOOKS = ContextVar("hooks", default=0)


class Order(TypedDict):
    """`name` is that of the kind, with a number."""

    name: str
    cents: list[int]


def result_of(name: str) -> str:
    return name.ljust(50_000 if name.startswith("large") else 10_000)


def runs_in(file: Path) -> list[str]:
    return file.read_text().splitlines() if file.exists() else []


def _pauses(app: gimmal.App, order: Order) -> Iterator[float]:
    name, file = order["name"], Path("runs", order["name"])
    assert threading.current_thread() is not threading.main_thread(), "as the guide says"
    is_first = not file.exists()
    with file.open("a") as runs:
        runs.write(f"cents={order['cents']} header={app.message.headers.pop('tenant', None)} hooks={_HOOKS.get()}\n")
    order["cents"].append(0)
    if not is_first:
        return
    while not Path("gates", name.partition("-")[0]).exists():
        yield 0.05
    if EVENT == "error":
        raise KeyError(name)
    if EVENT == "snooze":
        with suppress(Exception):
            raise gimmal.Snooze(0.1)
    if EVENT == "conflict" and name.startswith("reads"):
        app.db.set(f"billed:{name}", 0)
    while EVENT == "time_limit" and len(runs_in(file)) == 1:  # a thread then returns, and must commit nothing
        yield 0.05


def _outcome(order: Order) -> str:
    if order["name"].startswith("on_dead"):
        raise gimmal.Reject("as planned")
    return result_of(order["name"])


def work(app: gimmal.App, order: Order) -> str:
    for pause_s in _pauses(app, order):
        time.sleep(pause_s)
    return _outcome(order)


async def work_async(app: gimmal.App, order: Order) -> str:
    for pause_s in _pauses(app, order):
        await asyncio.sleep(pause_s)
    return _outcome(order)


def _bill(tx: gimmal.Transaction | gimmal.AsyncTransaction, order: Order, read: int | None) -> None:
    if read is None:
        tx.incr(f"billed:{order['name']}", sum(order["cents"]))
    else:
        tx.set(f"billed:{order['name']}", read + sum(order["cents"]))


def _functions(app: gimmal.App, kind: str) -> Functions:
    def plain(order: Any) -> str:
        return work(app, order)

    async def coroutine(order: Any) -> str:
        return await work_async(app, order)

    def plain_in_transaction(tx: gimmal.Transaction, order: Any = None) -> str:
        _bill(tx, order, tx.get(f"billed:{order['name']}", 0) if kind.startswith("reads") else None)
        return work(app, order)

    async def coroutine_in_transaction(tx: gimmal.AsyncTransaction, order: Any = None) -> str:
        _bill(tx, order, await tx.get(f"billed:{order['name']}", 0) if kind.startswith("reads") else None)
        return await work_async(app, order)

    return (plain_in_transaction, coroutine_in_transaction) if "transaction" in KINDS[kind] else (plain, coroutine)


def _begin(order: Order, tx: gimmal.Transaction | gimmal.AsyncTransaction | None = None) -> None:
    assert not Path("runs", order["name"]).exists(), "a job never goes back behind its checkpoint"
    if tx is not None:
        tx.incr(f"begun:{order['name']}")


def _functions_with_checkpoints(app: gimmal.App, kind: str) -> Functions:
    middle, middle_async = _functions(app, kind)

    def run(order: Order, done: int, *tx: gimmal.Transaction) -> None:
        if done < 1:
            _begin(order, *tx)
            app.checkpoint(done=1)
        if done < 2:
            middle(*tx, order)
            app.checkpoint(done=2)
        Path("ends", order["name"]).touch()

    async def run_async(order: Order, done: int, *tx: gimmal.AsyncTransaction) -> None:
        if done < 1:
            _begin(order, *tx)
            await app.checkpoint_async(done=1)
        if done < 2:
            await middle_async(*tx, order)
            await app.checkpoint_async(done=2)
        Path("ends", order["name"]).touch()

    def plain(order: Any, done: int = 0) -> None:
        run(order, done)

    async def coroutine(order: Any, done: int = 0) -> None:
        await run_async(order, done)

    def plain_in_transaction(tx: gimmal.Transaction, order: Any, done: int = 0) -> None:
        run(order, done, tx)

    async def coroutine_in_transaction(tx: gimmal.AsyncTransaction, order: Any, done: int = 0) -> None:
        await run_async(order, done, tx)

    return (plain_in_transaction, coroutine_in_transaction) if "transaction" in KINDS[kind] else (plain, coroutine)


def register(app: gimmal.App) -> dict[str, gimmal.Job[..., Any]]:
    """Add all kinds to an app, and return the jobs by name."""

    @app.around
    def count_hooks(_: gimmal.Message) -> Iterator[None]:
        _HOOKS.set(_HOOKS.get() + 1)
        yield

    @app.job(transaction=True, **COMMON)
    def note_death(tx: gimmal.Transaction, order: Any) -> None:
        headers = app.message.headers
        is_dropped = EVENT == "full_store" and headers["dead-error"] == DROPPED_TEXT.decode()
        assert "as planned" in headers["dead-error"] or is_dropped
        tx.incr(f"dead:{order['name']}:{headers['dead-job']}", sum(order["cents"]))

    app.headers = lambda: {"tenant": "acme"}
    jobs = {}
    for kind, options in KINDS.items():
        decorator: Any = app.periodic if "cron" in options else app.job
        functions = _functions_with_checkpoints(app, kind) if "checkpoints" in kind else _functions(app, kind)
        on_dead = note_death if kind == "on_dead" else None
        for name, function in zip((kind, f"{kind}_async"), functions, strict=True):
            jobs[name] = decorator(name=name, on_dead=on_dead, **COMMON, **options)(function)
    return jobs
