"""Runs the web application and a worker."""

from examples import PORT, run_together

run_together(f"uvicorn examples.reports.app:web --port {PORT}", "gimmal worker examples.reports.app:app")
