"""The job that worker.yaml runs."""

from typing import Any

import gimmal

app = gimmal.App()


@app.job
def count_visit(page: Any, message: gimmal.Message) -> None:
    """Count a visit once, even if the job runs twice. Another type than `Any` needs pydantic in the image."""
    with app.db.transaction() as tx:
        tx.incr(f"visits:{page}")
        tx.ack(message)
