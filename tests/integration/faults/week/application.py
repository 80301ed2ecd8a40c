"""The jobs of a small shop, for `gimmal worker` and for RQ. `web.py` has the processes that enqueue them.

VERSION chooses the release: the second one adds a field and a job. The shop changes no setting of gimmal or RQ.
"""

import asyncio
import hashlib
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import gimmal
from tests.integration.faults.week.journal import Journal

VERSION = int(os.environ.get("VERSION", "1"))
PAYLOAD_BYTES = 10_000
BILL_EVERY_S = 2.0
DECLINES_PER_S_MAX = 10
"""`on_dead` copies the arguments of each dead job, and a full node has no room for a copy of the whole backlog."""
ARTICLE_PREFIX = "shop.{catalogue}:article:"
ARTICLES = frozenset(f"{ARTICLE_PREFIX}{number}" for number in range(5_000))
"""These keys never change. They are in one partition, and more than a scan gets in one page."""
DRAFTS = [f"shop.{{catalogue}}:draft:{number}" for number in range(1_000)]
"""These are written before the articles, so deleting one changes the position of each article in the partition."""
PERMISSIONS = {
    "read": ["session:*", "shop.*", "lock:stock", "lock:janitor", "applied:*"],
    "write": ["session:*", "shop.*", "lock:stock", "lock:janitor", "applied:*"],
    "produce": ["shop.*"],
    "consume": ["shop.*"],
    "publish": ["news", "user:*"],
    "subscribe": ["news", "user:*"],
}

# The world around the shop. Each of these lasts while its file is in the working directory.
SALE = Path("sale")
CRAWLER = Path("crawler")
BANK_IS_DOWN = Path("bank-is-down")
BANK_DECLINES = Path("bank-declines")
WEEK_IS_OVER = Path("week-is-over")

app = gimmal.App("shop")
journal = Journal(Path())
moments_with_decline: set[int] = set()


def payload_of(name: str) -> bytes:
    """Return bytes that any reader can verify, and that RQ cannot compress."""
    return hashlib.shake_128(name.encode()).digest(PAYLOAD_BYTES)


def listen_to_news(db: gimmal.Client, notes: Journal) -> None:
    """Subscribe to the shop's channel until the client is closed, and note each message and each gap."""

    def hear(message: tuple[str, bytes]) -> None:
        name, body = message
        assert body == payload_of(name)
        notes.add("heard", name)

    db.subscribe("news", hear, on_gap=lambda _: notes.add("heard", "", "gap"))
    notes.add("subscribed", "news")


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


def words_of(name: str) -> list[str | None]:
    return [*(f"{name} word {number}" for number in range(4)), None]


@app.job(max_in_flight_per_tenant=1)
def write_answer(name: str, tenant: str) -> None:
    """Stream an answer into a log. If this runs again, it writes the same words at the same offsets."""
    journal.add("answer begins", name, (tenant, app.message._receipt.token))
    for offset, word in enumerate(words_of(name)):
        app.db.rpush(f"shop.answer:{name}", word, offset=offset, ttl=120)
        time.sleep(0.05)
    journal.add("answer ends", name)


def write_invoice(tx: gimmal.Transaction, name: str) -> None:
    """Take the next number. Two jobs get the same one, or leave a gap, unless all run in one serial order."""
    number = tx.get("shop.invoices", 0) + 1
    tx.set("shop.invoices", number)
    tx.set(f"shop.invoice:{name}", number)


@app.job(transaction=True)
def apologize(tx: gimmal.Transaction, order: Order) -> None:
    assert order.basket == payload_of(order.name)
    tx.incr(f"shop.apologies:{order.name} {app.message.headers['dead-job']}")


@app.job(transaction=True, result_ttl=86_400, on_dead=apologize)
def charge(tx: gimmal.Transaction, order: Order) -> str:
    """Return a receipt, which is the name of the order."""
    assert order.basket == payload_of(order.name)
    write_invoice(tx, order.name)
    call_bank(order)
    tx.incr(f"applied:{order.name}")
    journal.add("charged", order.name, VERSION)
    return order.name


@app.job(transaction=True)
def bill_members(tx: gimmal.Transaction, letter: bytes, done: int = 0) -> None:
    """The long job. It runs for the whole week, and competes with the orders for the numbers of invoices."""
    assert letter == payload_of("letter")
    while True:
        name = f"member-{done}"
        write_invoice(tx, name)
        tx.incr(f"applied:{name}")
        done += 1
        app.checkpoint(done=done)
        journal.add("billed", name)
        if WEEK_IS_OVER.exists():
            tx.set("shop.members", done)
            return
        time.sleep(BILL_EVERY_S)


if VERSION > 1:

    @app.job(transaction=True)
    async def wrap_gift(tx: gimmal.AsyncTransaction, order: Order) -> None:
        assert order.basket == payload_of(order.name)
        tx.incr(f"applied:{order.name}")


@app.job
async def send_parcel(name: str, *, has_fallback: bool) -> None:
    """Ask two carriers, of which one fails at the first attempt. Without a fallback, that attempt fails too."""

    async def ask_carrier(*, is_down: bool) -> None:
        await asyncio.sleep(0.01 if is_down else 0.05)  # by then, the job waits at the end of its group
        if is_down:
            raise ConnectionError("the carrier is down")

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(ask_carrier(is_down=app.message.attempts == 1))
            group.create_task(ask_carrier(is_down=False))
    except* ConnectionError:
        journal.add("group failed", name, "caught" if has_fallback else "raised")
        if not has_fallback:
            raise
    journal.add("shipped", name)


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
    moment = int(time.monotonic() * DECLINES_PER_S_MAX)
    if BANK_DECLINES.exists() and moment not in moments_with_decline:
        moments_with_decline.add(moment)
        journal.add("bank", order.name, "declined")
        raise gimmal.Reject("the bank has declined")
