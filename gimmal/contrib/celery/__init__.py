"""A broker and a result backend for Celery. Importing this package registers `gimmal://` for both."""

from celery.app.backends import BACKEND_ALIASES
from celery.worker.consumer.mingle import Mingle
from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["gimmal"] = "gimmal.contrib.celery.transport:Transport"
BACKEND_ALIASES["gimmal"] = "gimmal.contrib.celery.backend:Backend"
Mingle.compatible_transports.add("gimmal")  # a starting worker gets the revocations of the running ones
