"""Runs `django_suite.py`. It needs a process of its own, because a process can load Django's settings only once."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.contrib.jobs.postgres import PROGRAMS
from tests.doc_pages import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.skipif(PROGRAMS is None, reason="needs: apt-get install postgresql")
@pytest.mark.timeout(400)
@pytest.mark.parametrize("selection", ["restarts", "TestTasks", "not restarts and not TestTasks"])
def test_a_django_project(selection: str) -> None:
    suite = str(Path(__file__).with_name("django_suite.py"))
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", suite, "-k", selection]
    subprocess.run(command, cwd=ROOT, check=True)


def test_a_task_that_the_store_would_refuse_is_refused_before_the_sql_commit() -> None:
    subprocess.run([sys.executable, str(Path(__file__).with_name("refused_tasks.py"))], cwd=ROOT, check=True)
