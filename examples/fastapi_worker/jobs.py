"""The export, which `gimmal worker` runs. Its checkpoints are also its progress, and the places where it can stop."""

import asyncio

import gimmal

KEEP_S = 24 * 3600
PAGE_SIZE = 50

app = gimmal.App("exports")


def lines_key(job_id: str) -> str:
    """Return the key of the list with the lines of an export."""
    return f"exports.lines:{job_id}"


@app.job(transaction=True, concurrency=100, result_ttl=KEEP_S)
async def export(tx: gimmal.AsyncTransaction, rows: int, done: int = 0) -> int:
    """Each page commits with its checkpoint, so no line is missing or doubled after a restart."""
    key = lines_key(app.message.id)
    while page := range(rows)[done : done + PAGE_SIZE]:
        await asyncio.sleep(0.25)  # stands for a slow query
        tx.rpush(key, *(f"{row},user{row}@example.org\n" for row in page))
        tx.expire(key, KEEP_S)  # this also cleans up after a cancelled export
        done += len(page)
        await app.checkpoint_async(done=done)
    return done
