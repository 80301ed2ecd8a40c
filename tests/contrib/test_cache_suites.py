"""The adapters for caches and rate limits pass the tests that their frameworks have for backends."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import SUITES, run_suite
from tests.contrib.sources import source_of

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(900)]

PASSED_MIN = {"django": 248, "cachelib": 21, "limits": 54}
IMPORT_ROOT = {"django": "tests", "cachelib": "tests", "limits": "."}
"""Directories in the source distributions."""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with LocalCluster(nodes=3, partitions=16) as cluster:
        yield f"gimmal://{cluster.seeds}/?timeout=30"


@pytest.mark.parametrize("name", PASSED_MIN)
def test_the_suite_of_a_framework_passes(name: str, url: str, tmp_path: Path, report: Callable[[str], None]) -> None:
    source = source_of(name) / IMPORT_ROOT[name]
    counts = run_suite([SUITES / f"{name}_suite.py"], source, url, tmp_path)
    report(f"{name}: {dict(+counts)}")
    assert counts["passed"] >= PASSED_MIN[name]
