"""Requests to the HTTP port of a node, and dead letters to look at."""

import json
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

from prometheus_client.parser import text_string_to_metric_families

from gimmal import Queue


def fetch(url: str, path: str, headers: dict[str, str] | None = None, body: Any = None) -> tuple[int, str]:
    """Return the status and the text of the response to a GET, or to a POST of `body` as JSON."""
    method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
    base = urlsplit(url)
    with closing(HTTPConnection(base.netloc, timeout=30)) as connection:
        connection.request(
            method, base.path.rstrip("/") + path, data, {"Content-Type": "application/json", **(headers or {})}
        )
        response = connection.getresponse()
        return response.status, response.read().decode()


def login(password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(f'any:{password}'.encode()).decode()}"}


def metric(url: str, name: str, headers: dict[str, str] | None = None, /, **labels: str) -> float:
    """Return the sum of the samples with these labels, as Prometheus' parser reads them."""
    status, text = fetch(url, "/metrics", headers)
    assert status == 200, text
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    assert len({(one.name, *one.labels.items()) for one in samples}) == len(samples), "a series appears twice"
    return sum(one.value for one in samples if one.name == f"gimmal_{name}" and labels.items() <= one.labels.items())


def add_dead_letter(queue: Queue, payload: Any, reason: str = "") -> None:
    queue.produce(payload)
    message = queue.consume(timeout=30)
    assert message is not None
    queue.nack(message, requeue=False, reason=reason)
