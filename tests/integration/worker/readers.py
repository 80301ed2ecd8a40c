"""Transactional jobs that read. An account is one integer: its cents, plus `CHANGE` for each time that it changed."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextvars import ContextVar

import gimmal
from gimmal.client.transactions.view import NestedView

app = gimmal.App("readers")

CHANGE = 10**9
CONCURRENCY = 3
_SLOTS = threading.Semaphore(CONCURRENCY)
_HOOKS = ContextVar("hooks", default=0)


@app.around
def count_hooks(_: gimmal.Message) -> Iterator[None]:
    _HOOKS.set(_HOOKS.get() + 1)
    yield


@app.job(transaction=True)
def transfer(tx: gimmal.Transaction, number: int, source: str, target: str, cents: int) -> None:
    seen = tx.get_many([source, target])
    if seen[source] % CHANGE >= cents:
        tx.set(source, seen[source] + CHANGE - cents)
        tx.incr(target, CHANGE + cents)
    tx.set(f"seen:{number}", seen)


def _pause_s(tx: gimmal.Transaction | gimmal.AsyncTransaction, events: list[str]) -> float:
    """Check that a run is an ordinary one, and change its argument. Only a second run in a batch meets the event."""
    event = events.pop()
    assert _HOOKS.get() == 1
    if not isinstance(tx._view, NestedView):
        return 0.001
    print("second run", event, flush=True)
    if event == "has a checkpoint":
        app.checkpoint(events=[])  # the next run would fail with these arguments
    if event == "exits":
        raise SystemExit
    return {"is slow": 1.2, "hangs": 600}.get(event, 0.001)


@app.job(transaction=True, max_attempts=1, time_limit=4, concurrency=CONCURRENCY, result_ttl=600)
def draw(tx: gimmal.Transaction, events: list[str]) -> int:
    tx.set("tickets", ticket := tx.get("tickets", 0) + 1)
    assert _SLOTS.acquire(blocking=False)
    try:
        time.sleep(_pause_s(tx, events))
    finally:
        _SLOTS.release()
    return int(ticket)


@app.job(transaction=True, max_attempts=1, time_limit=4, concurrency=CONCURRENCY, result_ttl=600)
async def draw_async(tx: gimmal.AsyncTransaction, events: list[str]) -> int:
    tx.set("tickets", ticket := await tx.get("tickets", 0) + 1)
    await asyncio.sleep(_pause_s(tx, events))
    return int(ticket)
