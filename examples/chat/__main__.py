"""Runs two web processes and a worker."""

from examples import PORT, run_together

run_together(
    f"uvicorn examples.chat.service:app --port {PORT} --workers 2 --timeout-graceful-shutdown 10 --no-access-log",
    "gimmal worker examples.chat.jobs:app",
)
