"""An unchanged Wagtail site, which enqueues tasks inside its SQL transactions. The test downloads Wagtail."""

import os
import subprocess
from functools import partial
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.jobs.postgres import running_postgres
from tests.contrib.test_applications import install
from tests.doc_pages import ROOT

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(900)]

SETTINGS = """
from cms.settings.dev import *

INSTALLED_APPS = list(dict.fromkeys([*INSTALLED_APPS, "django.contrib.postgres"]))
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": 600}}
DATABASES["default"]["ATOMIC_REQUESTS"] = %s
TASKS = {"default": {"BACKEND": "gimmal.contrib.django.tasks.GimmalBackend", "OPTIONS": {"NAME": "cms"}}}
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("wagtail"), [".", "wagtail==8.1.1", "psycopg[binary]"])


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_no_task_fails_and_search_finds_all_pages(programs: Path, tmp_path: Path, *, atomic_requests: bool) -> None:
    run = partial(subprocess.run, cwd=tmp_path, check=True)
    run([programs / "wagtail", "start", "cms", "."])
    (tmp_path / "settings.py").write_text(SETTINGS % atomic_requests, encoding="utf-8")
    with running_postgres() as postgres, LocalCluster(nodes=1) as cluster:
        environment = {
            **os.environ,
            **postgres.variables,
            "DJANGO_SETTINGS_MODULE": "settings",
            "GIMMAL_URL": f"gimmal://{cluster.seeds}",
            "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}",
        }
        run([programs / "python", "manage.py", "migrate"], env=environment)
        command = programs / "gimmal", "worker", "gimmal.contrib.django.tasks"
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as worker:
            try:
                run([programs / "python", Path(__file__).with_name("wagtail_editor.py")], env=environment)
            finally:
                worker.terminate()
