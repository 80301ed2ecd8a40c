"""Jobs that behave and jobs that do not. Those that wait continue when their file exists."""

import asyncio
import ctypes
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

import gimmal
from tests.integration.stopping import KILL

app = gimmal.App("shop")


@app.job
def deposit(payment: "Payment") -> None:
    if payment.cents < 0:
        raise gimmal.Reject("negative")
    with app.db.transaction() as tx:
        tx.incr("balance", payment.cents)
        tx.ack(app.message)


@dataclass
class Payment:
    cents: int


@app.job
async def forward(payment: Payment) -> None:
    async with (await app.db_async()).transaction() as tx:
        deposit.enqueue_in(tx, payment)
        tx.ack(app.message)


@app.job
def wait(file: Path) -> None:
    print("waiting for a file")
    while not file.exists():
        time.sleep(0.02)


@app.job
async def wait_async(file: Path) -> None:
    print("waiting for a file")
    while not file.exists():
        await asyncio.sleep(0.02)


@app.periodic(every=float(os.environ.get("EVERY_S", "0.1")))
def tick() -> None:
    wait(Path("tick"))


@app.job(max_lost_consumers=1)
def crash(status: int) -> None:
    os._exit(status)


@app.job(time_limit=0.2, max_attempts=1)
def hang(file: Path) -> None:
    with subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)"]) as command:
        file.write_text(str(command.pid))


@app.job(time_limit=0.2, max_attempts=1)
async def block_loop(seconds: int) -> None:
    time.sleep(seconds)


@app.job(time_limit=3)
async def neighbour(seconds: int) -> None:
    await block_loop.enqueue_async(seconds)
    await asyncio.sleep(seconds)


@app.job
async def wait_in_thread(file: Path) -> None:
    await asyncio.to_thread(wait, file)


@app.job(time_limit=0.2)
async def hang_in_thread(file: Path) -> None:
    await asyncio.to_thread(wait, file)


@app.job(max_attempts=1)
def decorated(payment: Payment) -> object:
    """Return a coroutine, as the wrapper of a plain decorator does."""
    return forward(payment)


@app.job(time_limit=0.2, max_lost_consumers=1)
def hold_gil(seconds: int) -> None:
    ctypes.PyDLL(None).sleep(seconds)


@app.job(max_lost_consumers=3, backoff=0)
def thumbnail() -> None:
    """Kill the process, in the first two attempts only when the innocent jobs run too."""
    for job in (report, report_async) if app.message.attempts <= 2 else ():
        wait(Path(f"{job.name}-{os.getpid()}"))
    os.kill(os.getpid(), KILL)


def _start_report(name: str) -> float:
    Path(f"{name}-{os.getpid()}").touch()
    return 600 if app.message.attempts <= 2 else 0.5


@app.job(max_lost_consumers=3, backoff=0)
def report() -> None:
    time.sleep(_start_report("report"))


@app.job(max_lost_consumers=3, backoff=0)
async def report_async() -> None:
    await asyncio.sleep(_start_report("report_async"))


BACKGROUND: list[asyncio.TaskGroup] = []
USER = ContextVar("user", default="nobody")


@app.job(time_limit=None)
def log_in(user: str) -> None:
    print(f"{user} follows {USER.get()} in process {os.getpid()}")
    USER.set(user)


@app.job
async def log_in_async(user: str) -> None:
    log_in(user)
    await asyncio.sleep(0.001)
    assert USER.get() == user


@app.job
def put_off() -> None:
    put_off.queue.nack(app.message, delay=600)


@app.job
def nap(seconds: float) -> None:
    time.sleep(seconds)


@app.lifespan
async def pool() -> AsyncIterator[None]:
    print("pool opened")
    async with asyncio.TaskGroup() as tasks:
        BACKGROUND.append(tasks)
        yield
    print("pool closed")


@app.job
async def break_pool() -> None:
    BACKGROUND[0].create_task(asyncio.to_thread(int, "no number"))


@app.job(max_lost_consumers=2, backoff=0)
def crash_once() -> None:
    if app.message.attempts == 1:
        crash_once.queue.pause()
        os._exit(9)


@app.job(transaction=True, time_limit=3, max_attempts=1)
def hang_after_conflict(tx: gimmal.Transaction) -> None:
    if tx.exists("contended"):
        wait(Path("never"))
    app.db.set("contended", 1)


@app.job(result_ttl=600)
def too_large() -> bytes:
    print("returning")
    time.sleep(0.1)  # so none is prefetched
    return bytes(300_000)


@app.job(transaction=True, max_attempts=1)
def lose_lease_once(tx: gimmal.Transaction) -> None:
    tx.get("read")  # so it commits by itself
    if app.message.attempts == 1:
        lose_lease_once.queue.release(app.message)
