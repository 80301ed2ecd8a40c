"""The job that answers a message, which `gimmal worker` runs."""

import asyncio

import gimmal

MESSAGES = "chat:messages"
KEPT_S = 3600

app = gimmal.App("chat")


def answer_key(message_id: str) -> str:
    """Return the key of the list with the words of an answer. Its last item is None."""
    return f"chat:answer:{message_id}"


@app.job(concurrency=50, max_in_flight_per_tenant=2)
async def answer(message_id: str, text: str) -> None:
    """Append each word at its offset, so that none is doubled even if two workers have this job."""
    db, key = await app.db_async(), answer_key(message_id)
    words = [*(f"{word} " for word in ("Backwards,", "that", "is:", *reversed(text.split()))), None]
    for offset in range(await db.llen(key), len(words)):  # after a crash, it continues where the answer ends
        await asyncio.sleep(0.1)  # stands for a language model
        await db.rpush(key, words[offset], offset=offset, ttl=2 * KEPT_S)
