"""Runs the service and a worker."""

from examples import PORT, run_together

run_together(
    f"uvicorn examples.fastapi_worker.service:app --port {PORT}", "gimmal worker examples.fastapi_worker.jobs:app"
)
