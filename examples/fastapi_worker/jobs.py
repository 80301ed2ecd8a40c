"""The job, which `gimmal worker` runs. It reports its progress in a key, and returns its result."""

import asyncio

import gimmal

KEEP_S = 3600

app = gimmal.App("words")


@app.job(concurrency=100, result_ttl=KEEP_S)
async def count_words(text: str) -> int:
    """Count line by line. A job can run twice, and then writes the same key again."""
    db, words = await app.db_async(), 0
    lines = text.splitlines()
    for number, line in enumerate(lines, 1):
        if not line.expandtabs().isprintable():
            raise gimmal.Reject(f"line {number} is not text")  # another attempt would not help
        await asyncio.sleep(0.05)  # stands for slow work
        words += len(line.split())
        await db.set(f"words.progress:{app.message.id}", number / len(lines), ttl=KEEP_S)
    return words
