"""Produces payments, kills workers while they book them, and checks the accounts."""

import os
import random
import signal
import subprocess
import sys
from typing import Any

import gimmal
from examples.payments.worker import BANK, app, pay

NAMES = ("ada", "barbara", "edsger", "grace", "leslie")
OPENING_CENTS = 10_000
PAYMENTS = 200
BACKLOG = 20
"""The number of payments that wait at a time, so that the workers cannot finish before they are killed."""
KILL_AFTER = (40, 80, 120)
"""The numbers of receipts after which a worker is killed."""


def order_payment(number: int) -> None:
    """Enqueue a random payment."""
    payer, payee = random.sample(NAMES, 2)
    pay.enqueue(number, payer, payee, cents=random.randint(1, 3_000))


def collect_receipts(db: gimmal.Client) -> list[dict[str, Any]]:
    """Run a worker until there are as many receipts as payments. Some of its processes are killed, and replaced."""
    queue, receipts, killed = db.queue(f"{BANK}:receipts"), list[dict[str, Any]](), set[int]()
    for number in range(BACKLOG):
        order_payment(number)
    arguments = "worker", "examples.payments.worker:app", "--processes=2", "--quiet"
    with subprocess.Popen([sys.executable, "-m", "gimmal", *arguments]) as worker:
        try:
            while len(receipts) < PAYMENTS and (message := queue.consume(timeout=60)):
                if (number := len(receipts) + BACKLOG) < PAYMENTS:
                    order_payment(number)
                receipts.append(message.payload)
                queue.ack(message)
                process = message.payload["process"]
                if len(killed) < sum(len(receipts) >= count for count in KILL_AFTER) and process not in killed:
                    os.kill(process, signal.SIGKILL)
                    killed.add(process)
                    print(f"killed a worker after {len(receipts)} receipts", flush=True)
        finally:
            worker.terminate()
    return receipts


def is_exact(db: gimmal.Client, receipts: list[dict[str, Any]]) -> bool:
    """Print the balances. Return whether they agree with the receipts, and each payment has one."""
    expected = dict.fromkeys(NAMES, OPENING_CENTS)
    for receipt in receipts:
        if receipt["is_paid"]:
            expected[receipt["from"]] -= receipt["cents"]
            expected[receipt["to"]] += receipt["cents"]
    balances = {name: db.get(f"{BANK}:account:{name}") for name in NAMES}
    for name, cents in balances.items():
        print(f"{name:8} has {cents:6} cents; by the receipts {expected[name]:6}")
    return balances == expected and sorted(receipt["number"] for receipt in receipts) == list(range(PAYMENTS))


def main() -> None:
    """Run the example with accounts and queues of its own, and delete them."""
    with app.db as db:
        db.set_many({f"{BANK}:account:{name}": OPENING_CENTS for name in NAMES})
        if not is_exact(db, collect_receipts(db)):
            sys.exit(f"the books of {BANK} are wrong")
        print(f"{PAYMENTS} payments, {pay.queue.stats()['redelivered']} redeliveries, each booked exactly once")
        pay.queue.delete()
        db.queue(f"{BANK}:receipts").delete()
        db.delete_prefix(f"{BANK}:")


if __name__ == "__main__":
    main()
