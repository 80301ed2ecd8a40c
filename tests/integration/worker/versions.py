"""Two versions of an application, chosen by VERSION. Run as a program, it enqueues jobs until its input is closed."""

import os
import select
import sys
import time
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import gimmal

IS_NEW = os.environ["VERSION"] == "new"
app = gimmal.App()


@dataclass
class Order:
    id: str
    if IS_NEW:
        currency: str = "EUR"


def call_dependency() -> None:
    if Path("outage").exists():
        raise ConnectionError("the dependency is down")


@app.job(max_retries=25 if IS_NEW else 20, time_limit=10)
def book(order: Order, message: gimmal.Message) -> None:
    if order.id == "hangs" and app.db.incr("hangs") == 1:
        time.sleep(3600)
    call_dependency()
    with app.db.transaction() as tx:
        tx.incr(f"applied:{order.id}")
        tx.ack(message)


if IS_NEW:

    @app.job
    async def notify(order: Order, message: gimmal.Message) -> None:
        call_dependency()
        async with (await app.db_async()).transaction() as tx:
            tx.incr(f"applied:{order.id}")
            tx.ack(message)


if __name__ == "__main__":
    for number in count():
        order = Order(f"{os.getpid()}-{number}")
        (notify if IS_NEW and number % 2 else book).enqueue(order)
        print(order.id)
        if select.select([sys.stdin], [], [], 0.1)[0]:
            break
