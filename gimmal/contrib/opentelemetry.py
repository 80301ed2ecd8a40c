"""OpenTelemetry: a span for each call of a client, and trace context in the headers of queue messages.

Attributes follow the semantic conventions for databases and messaging. Spans contain no keys and no values.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from opentelemetry import context, propagate, trace

import gimmal

_SYSTEM: Final = "gimmal"
_OPERATION_TYPES: Final = {
    "produce": "send",
    "publish": "send",
    "consume": "receive",
    "ack": "settle",
    "nack": "settle",
}


class Tracing:
    """Creates a span for each call of every client, until `close`. By default it uses the global tracer provider."""

    def __init__(self, tracer_provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer(__name__, gimmal.__version__, tracer_provider)
        gimmal.add_call_hook(self._record)

    def close(self) -> None:
        """Stop creating spans for calls."""
        gimmal.remove_call_hook(self._record)

    def headers(self) -> dict[str, str]:
        """Return the current trace context, for `produce(..., headers=)`."""
        headers: dict[str, str] = {}
        propagate.inject(headers)
        return headers

    @contextmanager
    def process(self, message: gimmal.Message) -> Iterator[trace.Span]:
        """Return a span for handling a message, with the producer's trace and baggage. Use it in a `with` statement."""
        attributes = _messaging("process", "process")
        attributes |= {"messaging.destination.name": str(message.queue), "messaging.message.id": message.id}
        token = context.attach(propagate.extract(message.headers))
        try:
            name = f"process {message.queue}"
            with self._tracer.start_as_current_span(name, None, trace.SpanKind.CONSUMER, attributes) as span:
                yield span
        finally:
            context.detach(token)

    def _record(self, call: gimmal.FinishedCall) -> None:
        attributes: dict[str, str | int] = {"db.system.name": _SYSTEM, "db.operation.name": call.name}
        if call.name in _OPERATION_TYPES:
            attributes = _messaging(call.name, _OPERATION_TYPES[call.name])
        if len(call.nodes) == 1:
            host, _, port = call.nodes[0].rpartition(":")
            attributes |= {"server.address": host.strip("[]"), "server.port": int(port)}
        start_ns = int(call.started_at * 1e9)
        span = self._tracer.start_span(call.name, None, trace.SpanKind.CLIENT, attributes, start_time=start_ns)
        if call.error is not None:  # its text may show a part of the key
            span.set_attribute("error.type", type(call.error).__name__)
            span.set_status(trace.StatusCode.ERROR)
        span.end(start_ns + int(call.seconds * 1e9))


def _messaging(name: str, kind: str) -> dict[str, str | int]:
    return {"messaging.system": _SYSTEM, "messaging.operation.name": name, "messaging.operation.type": kind}
