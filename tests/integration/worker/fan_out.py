"""One job that enqueues many parts in pages. Each part counts itself in a key of its own, and so does each death."""

import time

import gimmal

app = gimmal.App("fan")

ALLOWED = "fan.allowed"
"""The job waits at this number of parts, so that it cannot end before the test has caused all its faults."""


@app.job(transaction=True)
def note_death(tx: gimmal.Transaction, number: int) -> None:
    tx.incr(f"fan.dead:{number}")


@app.job(transaction=True, on_dead=note_death)
def part(tx: gimmal.Transaction, number: int, dies: bool) -> None:
    tx.incr(f"fan.applied:{number}")
    if dies:
        raise gimmal.Reject("as planned")


@app.job(transaction=True)
def fan_out(tx: gimmal.Transaction, parts: int, page_size: int, dying: list[int], done: int = 0) -> None:
    while done < parts:
        time.sleep(0.01)  # stands for the query of a page
        page = range(done, min(done + page_size, app.db.get(ALLOWED)))
        for number in page:
            part.enqueue_in(tx, number, dies=number in dying)
        done += len(page)
        app.checkpoint(done=done)
