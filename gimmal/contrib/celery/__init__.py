"""A broker and a result backend for Celery. Importing this package registers `gimmal://` for both."""

from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["gimmal"] = "gimmal.contrib.celery.transport:Transport"
BACKEND_ALIASES["gimmal"] = "gimmal.contrib.celery.backend:Backend"
