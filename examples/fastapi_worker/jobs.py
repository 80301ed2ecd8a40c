"""The job, which `gimmal worker` runs. Its queue knows its state, and two keys have its progress and its result."""

import asyncio

import gimmal

KEEP_S = 3600

app = gimmal.App()


@app.job(concurrency=100)
async def count_words(text: str, message: gimmal.Message) -> None:
    """Count line by line. A job can run twice, and then writes the same keys again."""
    db, words = await app.db_async(), 0
    lines = text.splitlines()
    for number, line in enumerate(lines, 1):
        if not line.expandtabs().isprintable():
            raise gimmal.Reject(f"line {number} is not text")  # another attempt would not help
        await asyncio.sleep(0.05)  # stands for slow work
        words += len(line.split())
        await db.set(f"words:progress:{message.id}", number / len(lines), ttl=KEEP_S)
    await db.set(f"words:result:{message.id}", words, ttl=KEEP_S)
