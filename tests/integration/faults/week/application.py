"""The jobs of a small shop, for `gimmal worker` and for RQ. `web.py` has the processes that enqueue them.

VERSION chooses the release: the second one adds a field and a job. The shop changes no setting of gimmal or RQ.
"""

import hashlib
import os
import signal
from dataclasses import dataclass
from pathlib import Path

import gimmal
from tests.integration.faults.week.journal import Journal

VERSION = int(os.environ.get("VERSION", "1"))
PAYLOAD_BYTES = 10_000
PERMISSIONS = {
    "read": ["session:*", "shop.*", "lock:stock", "applied:*"],
    "write": ["session:*", "shop.*", "lock:stock", "applied:*"],
    "produce": ["shop.*"],
    "consume": ["shop.*"],
    "publish": ["news"],
    "subscribe": ["news"],
}

# The world around the shop. Each of these lasts while its file is in the working directory.
SALE = Path("sale")
CRAWLER = Path("crawler")
BANK_IS_DOWN = Path("bank-is-down")
BANK_DECLINES = Path("bank-declines")

app = gimmal.App("shop")
journal = Journal(Path())


def payload_of(name: str) -> bytes:
    """Return bytes that any reader can verify, and that RQ cannot compress."""
    return hashlib.shake_128(name.encode()).digest(PAYLOAD_BYTES)


@dataclass
class Order:
    name: str
    basket: bytes
    if VERSION > 1:
        currency: str = "EUR"


@app.job(result_ttl=60)
def write_offer(customer: str, number: int) -> bytes:
    journal.add("offered", customer)
    return payload_of(f"{customer}-{number}")


@app.job(transaction=True, result_ttl=86_400)
def charge(tx: gimmal.Transaction, order: Order) -> str:
    """Return a receipt, which is the name of the order."""
    assert order.basket == payload_of(order.name)
    call_bank(order)
    tx.incr(f"applied:{order.name}")
    journal.add("charged", order.name, VERSION)
    return order.name


if VERSION > 1:

    @app.job(transaction=True)
    async def wrap_gift(tx: gimmal.AsyncTransaction, order: Order) -> None:
        assert order.basket == payload_of(order.name)
        tx.incr(f"applied:{order.name}")


@app.periodic(every=5)
def take_stock() -> None:
    """This job commits by itself, because its entry in the journal says that the commit has succeeded."""
    name = f"schedule-{app.message.created_at:.0f}"
    with app.db.transaction() as tx:
        tx.incr(f"applied:{name}")
        tx.ack(app.message)
    journal.add("schedule", name)


def send_mail(name: str, body: bytes) -> None:
    """The job of RQ."""
    assert body == payload_of(name)
    journal.add("mailed", name)
    if stop_request(worker := os.getppid()).exists():
        os.kill(worker, signal.SIGTERM)


def stop_request(worker_pid: int) -> Path:
    """Return the file that lets a worker of RQ get its SIGTERM during its next job.

    Between two jobs, RQ exits at once, and never runs a job that it is just fetching. It does the same on Redis.
    """
    return Path(f"stop-{worker_pid}")


def call_bank(order: Order) -> None:
    if BANK_IS_DOWN.exists():
        journal.add("bank", order.name, "down")
        raise ConnectionError("the bank is down")
    if BANK_DECLINES.exists():
        journal.add("bank", order.name, "declined")
        raise gimmal.Reject("the bank has declined")
