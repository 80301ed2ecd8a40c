"""The job that worker.yaml runs."""

from typing import Any

import gimmal

app = gimmal.App("site")


@app.job(transaction=True)
def count_visit(tx: gimmal.Transaction, page: Any) -> None:
    """Count a visit once, even if the job runs twice. Another type than `Any` needs pydantic in the image."""
    tx.incr(f"visits:{page}")
