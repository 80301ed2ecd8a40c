"""Jobs that show what the recipes of the guide do. The worker finds the guide's files in its directory."""

import json
from importlib import import_module
from pathlib import Path
from typing import Any

import flask
import sentry_sdk
import sqlalchemy
import structlog
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

import gimmal

app: gimmal.App = import_module("shop").app
recipes = {name: import_module(f"with_{name}") for name in ("sentry", "tracing", "structlog", "flask", "sqlalchemy")}


def note(kind: str, value: object) -> None:
    with Path(f"{kind}.jsonl").open("a", encoding="utf-8") as file:
        file.write(json.dumps(value) + "\n")


class FileTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope: Any) -> None:
        if event := envelope.get_event():
            note("sentry", event)


def note_line(_logger: object, _level: str, line: Any) -> Any:
    note("structlog", line)
    raise structlog.DropEvent


sentry_sdk.get_client().transport = FileTransport()
trace.set_tracer_provider(TracerProvider())
structlog.configure([structlog.contextvars.merge_contextvars, note_line])
recipes["flask"].web.teardown_appcontext(lambda _: note("teardown", flask.g.user) if "user" in flask.g else None)
sqlalchemy.event.listen(recipes["sqlalchemy"].engine.sync_engine, "engine_disposed", lambda _: note("pool", "closed"))


@app.job(max_attempts=1)
def serve(user: str | None) -> None:
    """Fail for a user, after telling each library about them."""
    if user:
        sentry_sdk.set_user({"id": user})
        structlog.contextvars.bind_contextvars(user=user)
        flask.g.user = user
    structlog.get_logger().info("serving")
    note("flask", [flask.current_app.name, flask.g.get("user")])
    note("trace", trace.get_current_span().get_span_context().trace_id)
    if user:
        raise KeyError("card")
    sentry_sdk.capture_message("served")


@app.job(max_attempts=1)
async def serve_async(user: str | None) -> None:
    serve(user)


@app.job
def send(name: str) -> None:
    """Enqueue a job with a user and one without, each in a trace of its own."""
    for user in ("ada", None):
        with trace.get_tracer(__name__).start_as_current_span("request", trace.set_span_in_context(trace.INVALID_SPAN)):
            note("sender", trace.get_current_span().get_span_context().trace_id)
            globals()[name].enqueue(user)
