"""The tests of what differs on Windows. They need only the address of a cluster, so they also run on real Windows.

`.ci/windows` runs them under Wine. On Windows: `pytest tests/windows --windows-url gimmal://127.0.0.1:7700`.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

import gimmal
from gimmal.testing import LocalCluster


@pytest.fixture(scope="session")
def url(pytestconfig: pytest.Config) -> Iterator[str]:
    """The URL of a cluster. One that the tests start requires credentials."""
    if given := pytestconfig.getoption("--windows-url"):
        yield given
    else:
        with LocalCluster(nodes=3, partitions=16, auth=True) as cluster:
            yield f"gimmal://{cluster.seeds}/?key_file={quote(str(cluster.new_key_file('windows', admin=True)))}"


@pytest.fixture
def db(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[gimmal.Client]:
    """A client. The commands of the test use the same cluster, and run in an empty folder."""
    monkeypatch.setenv("GIMMAL_URL", url)
    monkeypatch.chdir(tmp_path)
    with gimmal.connect(timeout=30) as client:
        yield client


def pytest_runtest_setup() -> None:
    """Skip the tests of this folder on other systems."""
    if sys.platform != "win32":
        pytest.skip("it needs Windows, or Wine: .ci/windows")
