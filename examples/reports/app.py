"""Builds reports in the background, and shows their state, progress, result or error."""

import time

from fastapi import FastAPI, HTTPException

import gimmal

app, web = gimmal.App(), FastAPI()


@app.job(max_retries=3, max_lost_consumers=3)
def build(pages: int, message: gimmal.Message) -> None:
    for page in range(pages):
        time.sleep(0.1)
        app.db.set(f"report:{message.id}", {"progress": page + 1}, ttl=3600)
    with app.db.transaction() as tx:  # the result exists if, and only if, the job is completed
        tx.set(f"report:{message.id}", {"progress": pages, "result": 100 / pages}, ttl=3600)
        tx.ack(message)


@app.periodic(every=2)
def clean_up() -> None:
    print("cleaning up")


@web.post("/reports")
def start(pages: int) -> str:
    return build.enqueue(pages)


@web.get("/reports/{job_id}")
def show(job_id: str) -> dict[str, object]:
    status, report = build.status(job_id), app.db.get(f"report:{job_id}", {})
    if status.state == "unknown" and not report:
        raise HTTPException(404)
    return {"state": "failed" if status.state == "dead" else status.state, "error": status.last_error, **report}
