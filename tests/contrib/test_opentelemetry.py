"""Spans of calls, and traces through queues."""

from contextlib import closing

import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import gimmal
from gimmal.contrib.opentelemetry import Tracing
from gimmal.testing import LocalCluster


def test_a_trace_leads_from_the_producer_to_the_consumer(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    provider, exporter, key = TracerProvider(), InMemorySpanExporter(), f"{gimmal_prefix}secret"
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with gimmal_cluster.connect() as db:
        queue = db.queue(gimmal_prefix)
        db.set(key, "text")
        with closing(Tracing(provider)) as tracing:
            with provider.get_tracer("test").start_as_current_span("request") as request:
                queue.produce(1, headers=tracing.headers())
            (message,) = queue.consume_many(1)
            with tracing.process(message), pytest.raises(gimmal.NotAnInteger):
                db.incr(key)
        with tracing.process(message):
            queue.ack(message)
    trace_id, process = request.get_span_context().trace_id, f"process {gimmal_prefix}"
    spans = [span for span in exporter.get_finished_spans() if span.context.trace_id == trace_id]
    assert [span.name for span in spans] == ["produce", "request", "incr", process, process]
    assert (spans[2].attributes or {})["error.type"] == "NotAnInteger"
    for span, name, kind in (spans[0], "produce", "send"), (spans[3], "process", "process"):
        assert span.attributes["messaging.operation.name"] == name
        assert span.attributes["messaging.operation.type"] == kind
        assert "db.system.name" not in span.attributes
    assert not any(key in span.to_json() for span in spans)


def test_a_handler_has_the_baggage_of_the_producer_and_passes_it_on(gimmal_cluster, gimmal_prefix):
    with gimmal_cluster.connect() as db, closing(Tracing(TracerProvider())) as tracing:
        queue, token = db.queue(gimmal_prefix), context.attach(baggage.set_baggage("tenant", "acme"))
        queue.produce(1, headers=tracing.headers())
        context.detach(token)
        with tracing.process(queue.consume()):
            assert baggage.get_baggage("tenant") == "acme"
            assert tracing.headers()["baggage"] == "tenant=acme"
        assert baggage.get_baggage("tenant") is None
