"""The settings of the Django project in `shop.py`."""

import os

BACKEND = "gimmal.contrib.django.tasks.GimmalBackend"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "CONN_MAX_AGE": int(os.environ.get("CONN_MAX_AGE", "0")),
    },
    "archive": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
}
TASKS = {
    "default": {"BACKEND": BACKEND, "OPTIONS": {"NAME": "tasks"}},
    "patient": {"BACKEND": BACKEND, "OPTIONS": {"NAME": "patient", "JOB": {"max_attempts": 3, "backoff": 0.01}}},
    "brief": {"BACKEND": BACKEND, "OPTIONS": {"NAME": "brief", "JOB": {"result_ttl": 300, "max_length": 1}}},
    "hasty": {
        "BACKEND": BACKEND,
        "OPTIONS": {"NAME": "hasty", "JOB": {"time_limit": 1, "result_ttl": 300, "backoff": 0.01}},
    },
}
