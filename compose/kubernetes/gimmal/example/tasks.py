"""The job that worker.yaml runs."""

import gimmal

app = gimmal.App("site")


@app.job(transaction=True)
def count_visit(tx: gimmal.Transaction, page: str) -> None:
    """Count a visit once, even if the job runs twice."""
    tx.incr(f"visits:{page}")
