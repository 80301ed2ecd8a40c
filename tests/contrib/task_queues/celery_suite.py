"""A plugin for Celery's integration tests that records their outcomes. `test_celery_suite.py` runs them."""

import json
import os
from pathlib import Path

import pytest
from celery.app.backends import BACKEND_ALIASES

import gimmal.contrib.celery  # noqa: F401

# Many tests are skipped unless the URL of the backend starts with "redis".
BACKEND_ALIASES["redis-like"] = BACKEND_ALIASES["gimmal"]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "call" or not report.passed:
        with Path(os.environ["OUTCOMES"]).open("a", encoding="utf-8") as file:
            print(json.dumps([report.nodeid, report.outcome]), file=file)
