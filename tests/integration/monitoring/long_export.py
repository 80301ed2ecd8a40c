"""An application with a long job, which goes only as far as the test allows."""

import time

import gimmal

app = gimmal.App("shop")


@app.job(transaction=True)
def export(tx: gimmal.Transaction, rows: int, done: int = 0) -> None:
    while done < rows:
        while done >= app.db.get("shop.allowed"):
            time.sleep(0.05)
        tx.incr("shop.exported", 100)
        done += 100
        app.checkpoint(done=done)
