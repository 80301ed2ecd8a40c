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
    "read": ["session:*", "cached:*", "lock:stock", "applied:*"],
    "write": ["session:*", "cached:*", "lock:stock", "applied:*"],
    "produce": ["charge", "wrap_gift", "take_stock.periodic"],
    "consume": ["charge", "wrap_gift", "take_stock.periodic"],
    "publish": ["news"],
    "subscribe": ["news"],
}

# The world around the shop. Each of these lasts while its file is in the working directory.
SALE = Path("sale")
CRAWLER = Path("crawler")
BANK_IS_DOWN = Path("bank-is-down")
BANK_DECLINES = Path("bank-declines")

app = gimmal.App()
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


@app.job
def charge(order: Order, message: gimmal.Message) -> None:
    assert order.basket == payload_of(order.name)
    call_bank(order)
    apply_once(order.name, message)
    journal.add("charged", order.name, VERSION)


if VERSION > 1:

    @app.job
    async def wrap_gift(order: Order, message: gimmal.Message) -> None:
        assert order.basket == payload_of(order.name)
        async with (await app.db_async()).transaction() as tx:
            tx.incr(f"applied:{order.name}")
            tx.ack(message)


@app.periodic(every=5)
def take_stock(message: gimmal.Message) -> None:
    name = f"schedule-{message.created_at:.0f}"
    apply_once(name, message)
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


def apply_once(name: str, message: gimmal.Message) -> None:
    with app.db.transaction() as tx:
        tx.incr(f"applied:{name}")
        tx.ack(message)
