"""Builds reports in the background, and shows their state, progress, result or error."""

import time

from fastapi import FastAPI, HTTPException

import gimmal

app, web = gimmal.App("reports"), FastAPI()


@app.job(result_ttl=3600, max_attempts=3, max_lost_consumers=3)
def build(pages: int) -> float:
    for page in range(pages):
        time.sleep(0.1)
        app.db.set(f"reports.progress:{app.message.id}", page + 1, ttl=3600)
    return 100 / pages


@app.periodic(every=2)
def clean_up() -> None:
    print("cleaning up")


@web.post("/reports")
def start(pages: int) -> str:
    return build.enqueue(pages)


@web.get("/reports/{job_id}")
def show(job_id: str) -> dict[str, object]:
    try:
        return {"state": "completed", "result": build.result(job_id, timeout=0)}
    except TimeoutError:
        return {"state": build.status(job_id).state, "progress": app.db.get(f"reports.progress:{job_id}", 0)}
    except gimmal.JobFailed as error:
        if error.status.state != "dead":
            raise HTTPException(404) from None
        return {"state": "dead", "error": error.status.last_error}
