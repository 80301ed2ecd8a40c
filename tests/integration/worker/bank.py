"""Transactional jobs and jobs with results. Each transfer also counts itself in a key of its own."""

import gimmal

app = gimmal.App("bank")

ACCOUNTS = [f"bank.account:{number}" for number in range(10)]
FROZEN = "bank.frozen"  # holds a text, so that `incr` is refused


@app.job(transaction=True, max_attempts=1, result_ttl=3600)
def transfer(tx: gimmal.Transaction, number: int, source: str, target: str, reads: bool = False) -> int:
    if reads:
        tx.set(source, tx.get(source, 0) - 1)
    else:
        tx.decr(source)
    tx.incr(target)
    tx.incr(f"bank.applied:{number}")
    return number


@app.job(transaction=True, max_attempts=1, lease=2)
def add(tx: gimmal.Transaction, key: str) -> None:
    tx.incr(key)
    print(f"added {app.message.id}", flush=True)


@app.job(transaction=True, max_attempts=1)
def announce(tx: gimmal.Transaction, number: int, key: str) -> None:
    tx.publish("bank.news", number)
    tx.incr(key)


@app.job(result_ttl=600)
def echo(text: str) -> str:
    return text


@app.job(transaction=True, max_attempts=1)
async def order(tx: gimmal.AsyncTransaction, key: str) -> None:
    tx.incr(key)
    add.enqueue_in(tx, "bank.receipts")


@app.periodic(every=0.1, transaction=True)
def interest(tx: gimmal.Transaction) -> None:
    tx.incr("bank.interest")


@app.job(result_ttl=600, unique=True)
def statement(size: int) -> bytes:
    return bytes(size * rate())


@app.cached()
def rate() -> int:
    return 1
