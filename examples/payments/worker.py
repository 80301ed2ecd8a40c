"""The job that books the payments of the bank in the variable BANK."""

import os
import time
from uuid import uuid4

import gimmal

BANK = os.environ.setdefault("BANK", f"bank-{uuid4().hex[:8]}")  # the workers inherit it

app = gimmal.App(BANK)


@app.job(transaction=True, concurrency=1)
def pay(tx: gimmal.Transaction, number: int, payer: str, payee: str, cents: int) -> None:
    """Apply a payment, produce its receipt and complete the job: all of this, or nothing.

    If the payer's balance changes before the commit, this function runs again.
    """
    time.sleep(0.02)  # stands for work that may be repeated, such as a check for fraud
    is_covered = tx.get(f"{BANK}:account:{payer}") >= cents
    if is_covered:
        tx.decr(f"{BANK}:account:{payer}", cents)
        tx.incr(f"{BANK}:account:{payee}", cents)
    payment = {"number": number, "from": payer, "to": payee, "cents": cents}
    tx.produce(f"{BANK}:receipts", {**payment, "is_paid": is_covered, "process": os.getpid()})
