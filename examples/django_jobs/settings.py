"""The settings of the project. PostgreSQL's own variables, such as PGHOST and PGUSER, select the server."""

import os

TASKS = {"default": {"BACKEND": "gimmal.contrib.django.tasks.GimmalBackend", "OPTIONS": {"NAME": "billing"}}}

INSTALLED_APPS = ["examples.django_jobs"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ.get("PGDATABASE", "postgres")}}
