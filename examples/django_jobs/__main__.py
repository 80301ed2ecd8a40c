"""Enqueues orders, runs both workers, and has PostgreSQL close their connections once, as it does in a restart."""

import os
import subprocess
import sys
import time

import django
from django.core.management import call_command
from django.db import connection

os.environ["DJANGO_SETTINGS_MODULE"] = "examples.django_jobs.settings"
django.setup()

from examples.django_jobs.jobs import pack  # noqa: E402 - models need the setup
from examples.django_jobs.models import Order  # noqa: E402

NAME = "gimmal-example"  # by which PostgreSQL tells the workers from its other clients
CLOSE = "select pg_terminate_backend(pid) from pg_stat_activity where application_name = %s and query <> ''"

call_command("migrate", run_syncdb=True, verbosity=0)
Order.objects.all().delete()
for _ in range(20):
    pack.enqueue(Order.objects.create().id)

command = [sys.executable, "-m", "gimmal", "worker", "--quiet"]
workers = [
    subprocess.Popen([*command, target], env={**os.environ, "PGAPPNAME": NAME})
    for target in ("examples.django_jobs.jobs", "gimmal.contrib.django.tasks")
]
try:
    closed_count = 0
    while Order.objects.filter(is_billed=False).exists() and all(worker.poll() is None for worker in workers):
        if not closed_count:
            with connection.cursor() as cursor:
                closed_count = cursor.execute(CLOSE, [NAME]).rowcount
        time.sleep(0.1)
finally:
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.wait()
print(f"closed {closed_count} connections of the workers")
print(f"{Order.objects.filter(is_packed=True, is_billed=True).count()} orders are packed and billed")
