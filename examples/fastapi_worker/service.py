"""The HTTP service: it starts exports, reports on them, and cancels them."""

from contextlib import suppress
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Query, Request
from fastapi.responses import FileResponse, Response

import gimmal
from examples.fastapi_worker import jobs

EXPORTS_PER_MINUTE = 20

Db = Annotated[gimmal.AsyncClient, Depends(jobs.app.db_async)]  # one client sends the calls of all requests together
app = FastAPI(title="Exports")


@app.get("/")
async def page() -> FileResponse:
    """Return the page with the progress bar."""
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/exports", status_code=202)
async def start(rows: Annotated[int, Query(gt=0, le=100_000)], db: Db, request: Request) -> str:
    """Return the id of a new export. The limit counts those of one address in all processes of the service."""
    address = request.client.host if request.client else ""
    if await db.incr(f"exports.of:{address}", ttl=60) > EXPORTS_PER_MINUTE:
        raise HTTPException(429, "too many exports: try again in a minute")
    return await jobs.export.enqueue_async(rows)


@app.get("/exports/{job_id}")
async def show(job_id: str) -> dict[str, object]:
    """Return the state of an export, and how many rows are done. One that has failed for good is "dead"."""
    status = await jobs.export.status_async(job_id)
    with suppress(TimeoutError, gimmal.JobFailed):  # the result outlasts what the queue remembers
        return {"state": "completed", "done": await jobs.export.result_async(job_id, timeout=0)}
    if status.state == "unknown":
        raise HTTPException(404, "no such export")
    return {"state": status.state, "done": status.checkpoint.get("done", 0), "error": status.last_error}


@app.post("/exports/{job_id}/cancel")
async def cancel(job_id: str) -> bool:
    """Return whether the export was cancelled. It then writes no further line."""
    return await jobs.export.cancel_async(job_id)


@app.get("/exports/{job_id}/users.csv")
async def download(job_id: str, db: Db) -> Response:
    """Return the file, but never a part of it."""
    with suppress(TimeoutError, gimmal.JobFailed):
        rows = await jobs.export.result_async(job_id, timeout=0)
        lines = await db.lrange(jobs.lines_key(job_id), 0, -1)
        if len(lines) == rows:
            return Response("".join(lines), media_type="text/csv")
    raise HTTPException(404, "this export is not complete, or has expired")
