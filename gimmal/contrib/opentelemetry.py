"""OpenTelemetry: a span for each call of a client, and trace context in the headers of queue messages.

Attributes follow the semantic conventions for databases and messaging. Spans contain no keys and no values.
"""

from contextlib import AbstractContextManager
from typing import Final

from opentelemetry import propagate, trace

import gimmal

_SYSTEM: Final = "gimmal"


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

    def process(self, message: gimmal.Message) -> AbstractContextManager[trace.Span]:
        """Return a span for handling a message, as part of the producer's trace. Use it in a `with` statement."""
        attributes = {
            "messaging.system": _SYSTEM,
            "messaging.operation.type": "process",
            "messaging.destination.name": str(message.queue),
            "messaging.message.id": message.id,
        }
        parent = propagate.extract(message.headers)
        return self._tracer.start_as_current_span(
            f"process {message.queue}", parent, trace.SpanKind.CONSUMER, attributes
        )

    def _record(self, call: gimmal.FinishedCall) -> None:
        attributes: dict[str, str | int] = {"db.system.name": _SYSTEM, "db.operation.name": call.name}
        if len(call.nodes) == 1:
            host, _, port = call.nodes[0].rpartition(":")
            attributes |= {"server.address": host.strip("[]"), "server.port": int(port)}
        start_ns = int(call.started_at * 1e9)
        span = self._tracer.start_span(call.name, None, trace.SpanKind.CLIENT, attributes, start_time=start_ns)
        if call.error is not None:  # its text may show a part of the key
            span.set_attribute("error.type", type(call.error).__name__)
            span.set_status(trace.StatusCode.ERROR)
        span.end(start_ns + int(call.seconds * 1e9))
