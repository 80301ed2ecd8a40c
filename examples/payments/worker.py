"""The job that books the payments of the bank in the variable BANK."""

import os
import time
from typing import Any
from uuid import uuid4

import gimmal

BANK = os.environ.setdefault("BANK", f"bank-{uuid4().hex[:8]}")  # the workers inherit it

app = gimmal.App()


def book(tx: gimmal.Transaction, payment: dict[str, Any], message: gimmal.Message) -> None:
    """Apply a payment, produce its receipt and acknowledge it: all of this, or nothing.

    If the payer's balance changes before the commit, this function runs again.
    """
    payer, payee = f"{BANK}:account:{payment['from']}", f"{BANK}:account:{payment['to']}"
    balance = tx.get(payer)
    is_covered = balance >= payment["cents"]
    if is_covered:
        tx.set(payer, balance - payment["cents"])
        tx.incr(payee, payment["cents"])
    tx.produce(f"{BANK}:receipts", {**payment, "is_paid": is_covered, "process": os.getpid()})
    tx.ack(message)


@app.job(name=f"{BANK}:payments", concurrency=1)
def pay(payment: dict[str, Any], message: gimmal.Message) -> None:
    """Check a payment, and book it."""
    time.sleep(0.02)  # stands for work that may be repeated, such as a check for fraud
    app.db.transact(lambda tx: book(tx, payment, message))
