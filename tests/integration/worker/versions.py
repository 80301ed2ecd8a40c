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
app = gimmal.App("shop")


@dataclass
class Order:
    id: str
    if IS_NEW:
        currency: str = "EUR"


def call_dependency() -> None:
    if Path("outage").exists():
        raise ConnectionError("the dependency is down")


def apply(tx: gimmal.Transaction, order: Order) -> None:
    if order.id == "hangs" and app.db.incr("hangs") == 1:
        time.sleep(3600)
    call_dependency()
    tx.incr(f"applied:{order.id}")


if IS_NEW:

    @app.job(transaction=True, max_attempts=25, time_limit=10)
    def book(tx: gimmal.Transaction, order: Order, *, is_gift: bool = False) -> None:
        apply(tx, order)
        if is_gift:
            tx.incr(f"wrapped:{order.id}")

    @app.job(transaction=True)
    async def notify(tx: gimmal.AsyncTransaction, order: Order) -> None:
        call_dependency()
        tx.incr(f"applied:{order.id}")

else:
    book = app.job(name="book", transaction=True, max_attempts=20, time_limit=10)(apply)


if __name__ == "__main__":
    for number in count():
        order = Order(f"{os.getpid()}-{number}")
        if IS_NEW and number % 4 == 0:
            order.id += "-gift"
            book.enqueue(order, is_gift=True)
        else:
            (notify if IS_NEW and number % 2 else book).enqueue(order)
        print(order.id)
        if select.select([sys.stdin], [], [], 0.1)[0]:
            break
