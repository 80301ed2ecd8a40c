"""Jobs that behave and jobs that do not. Those that wait continue when their file exists."""

import asyncio
import ctypes
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import gimmal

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


@app.job(time_limit=0.2, max_retries=1)
def hang(file: Path) -> None:
    with subprocess.Popen(["sleep", "600"]) as command:
        file.write_text(str(command.pid))


@app.job(time_limit=0.2, max_retries=1)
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


@app.job(max_retries=1)
def decorated(payment: Payment) -> object:
    """Return a coroutine, as the wrapper of a plain decorator does."""
    return forward(payment)


@app.job(time_limit=0.2, max_lost_consumers=1)
def hold_gil(seconds: int) -> None:
    ctypes.PyDLL(None).sleep(seconds)
