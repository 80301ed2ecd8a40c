"""The HTTP service: it enqueues jobs, and reports on them."""

from contextlib import suppress
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request

import gimmal
from examples.fastapi_worker import jobs

JOBS_PER_MINUTE = 20

Db = Annotated[gimmal.AsyncClient, Depends(jobs.app.db_async)]  # one client sends the calls of all requests together
app = FastAPI(title="Word counter")


@app.post("/jobs", status_code=202)
async def add_job(
    text: Annotated[str, Body(embed=True, max_length=10_000)], db: Db, request: Request
) -> dict[str, str]:
    """Accept a text. The limit counts the jobs of one address in all processes of the service."""
    address = request.client.host if request.client else ""
    if await db.incr(f"jobs-of:{address}", ttl=60) > JOBS_PER_MINUTE:
        raise HTTPException(429, "too many jobs: try again in a minute")
    return {"id": await jobs.count_words.enqueue_async(text)}


@app.get("/jobs/{job_id}")
async def get_job(job_id: str, db: Db) -> dict[str, object]:
    """Return the state, progress and result of a job. One that has failed for good has the state "dead"."""
    status, words = await jobs.count_words.status_async(job_id), None
    with suppress(TimeoutError, gimmal.JobFailed):
        words = await jobs.count_words.result_async(job_id, timeout=0)
    if status.state == "unknown" and words is None:
        raise HTTPException(404, "no such job")
    return {
        "state": status.state if words is None else "completed",  # the result may outlast what the queue remembers
        "progress": await db.get(f"words.progress:{job_id}", 0.0),
        "words": words,
        "error": status.last_error,
    }
