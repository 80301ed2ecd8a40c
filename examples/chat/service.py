"""The web process: it takes messages, and streams them and their answers as server-sent events."""

import asyncio
import json
import logging
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

from fastapi import Body, FastAPI, Header, HTTPException, Query, Request
from fastapi.responses import FileResponse, StreamingResponse

import gimmal
from examples.chat import janitor, jobs

ONLINE = "chat:online:"
MESSAGES_PER_MINUTE = 30
KEEPALIVE_S = 2

LastEventId = Annotated[str, Header(pattern=r"^([0-9-]{3,33})?$")]  # a browser sends it when it reconnects

stopping = asyncio.Event()


def end_streams_on(number: signal.Signals) -> None:
    """Let a signal end all streams, because uvicorn waits for them before it stops."""
    stop_server: Any = signal.getsignal(number)

    def handle(*arguments: object) -> None:
        stopping.set()
        stop_server(*arguments)

    signal.signal(number, handle)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, gimmal.AsyncClient]]:
    """Connect, and stand for election. One client sends the calls of all requests together."""
    logging.basicConfig(level=os.environ.get("LOG_LEVEL", "WARNING"))
    end_streams_on(signal.SIGINT)
    end_streams_on(signal.SIGTERM)
    db = await jobs.app.db_async()
    candidate = asyncio.create_task(janitor.campaign(db))
    yield {"db": db}
    candidate.cancel()  # it releases the lock, so the next janitor need not wait for the lease
    await asyncio.wait([candidate])


app = FastAPI(title="Chat", lifespan=lifespan)


@app.get("/")
async def page() -> FileResponse:
    """Return the page."""
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/messages", status_code=202)
async def say(
    request: Request,
    user: Annotated[str, Body(min_length=1, max_length=30)],
    text: Annotated[str, Body(min_length=1, max_length=1_000)],
) -> str:
    """Store a message together with the job that answers it, and return its id."""
    db, message_id = request.state.db, str(uuid4())
    if await db.incr(f"chat:rate:{user}", ttl=60) > MESSAGES_PER_MINUTE:
        raise HTTPException(429, "too many messages: try again in a minute")
    async with db.transaction() as tx:
        tx.rpush(jobs.MESSAGES, {"id": message_id, "user": user, "text": text, "at": time.time()})
        jobs.answer.using(tenant=user).enqueue_in(tx, message_id, text)
    return message_id


@app.get("/messages")
async def messages(
    request: Request, user: Annotated[str, Query(min_length=1, max_length=30)], last_event_id: LastEventId = ""
) -> StreamingResponse:
    """Stream the messages of all users. The user is online for as long as that lasts."""

    async def while_online() -> AsyncIterator[str]:
        async with request.state.db.ephemeral(f"{ONLINE}{uuid4()}", user):
            yield f"event: server\ndata: {os.getpid()}\n\n"
            async for event in events(request.state.db, jobs.MESSAGES, last_event_id):
                yield event

    return StreamingResponse(while_online(), media_type="text/event-stream")


@app.get("/answers/{message_id}")
async def answer(request: Request, message_id: UUID, last_event_id: LastEventId = "") -> StreamingResponse:
    """Stream the words of an answer, also those that were written before."""
    stream = events(request.state.db, jobs.answer_key(str(message_id)), last_event_id)
    return StreamingResponse(stream, media_type="text/event-stream")


@app.get("/online")
async def online(request: Request) -> dict[str, object]:
    """Return the users who have the page open, and the process that is the janitor."""
    db = request.state.db
    return {"users": sorted(set((await db.ephemerals(ONLINE)).values())), "janitor": await db.get(janitor.JANITOR)}


async def events(db: gimmal.AsyncClient, key: str, after: str | None) -> AsyncIterator[str]:
    """Yield an event for each item of a list behind `after`, until one is None."""
    yield "retry: 500\n\n"
    while not stopping.is_set():
        try:
            async for entry in db.follow(key, after=after, timeout=KEEPALIVE_S):
                yield f"id: {entry.id}\ndata: {json.dumps(entry.value)}\n\n"
                if entry.value is None:
                    return
                after = entry.id
            yield ": a write shows whether the browser is still there\n\n"
        except gimmal.EntriesRemoved as removed:  # by the janitor
            after = removed.resume_after
