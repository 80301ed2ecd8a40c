"""A broker and a result backend for Celery. Importing this package registers `gimmal://` for both."""

from typing import Any

from celery import signals
from celery.app import utils
from celery.app.backends import BACKEND_ALIASES
from celery.worker.consumer.mingle import Mingle
from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.url import maybe_sanitize_url

from gimmal.client.core.workers import become_worker

TRANSPORT_ALIASES["gimmal"] = "gimmal.contrib.celery.transport:Transport"
BACKEND_ALIASES["gimmal"] = "gimmal.contrib.celery.backend:Backend"
Mingle.compatible_transports.add("gimmal")  # a starting worker gets the revocations of the running ones


@signals.task_received.connect
@signals.task_prerun.connect
def _on_task(task: Any = None, **_: Any) -> None:
    """Let the threads of a worker use the headroom of a full node. An eager task runs in the thread of its producer."""
    if task is None or not task.request.is_eager:
        become_worker()


def _without_password(url: object, mask: str = "**") -> object:
    """Return a setting for a report. A URL of gimmal has no password, and kombu cannot parse one with several nodes."""
    return url if isinstance(url, str) and "gimmal://" in url else maybe_sanitize_url(url, mask)


if hasattr(utils, "maybe_sanitize_url"):  # before Celery 5.7, `inspect conf` and `report` would fail in it
    utils.maybe_sanitize_url = _without_password
