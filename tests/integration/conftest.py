"""Small clusters whose files go to a directory of the test, and the command line."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.integration.shell import Shell


@pytest.fixture
def directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where clusters put their directories during this test."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


@pytest.fixture
def pair(directories: Path) -> Iterator[LocalCluster]:
    """Two nodes of this test's own."""
    with LocalCluster(nodes=2, partitions=16) as cluster:
        yield cluster


@pytest.fixture
def gimmal(gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    """Run the command line with the shared cluster."""
    monkeypatch.setenv("GIMMAL_URL", gimmal_cluster.seeds)
    return Shell(capsys)


@pytest.fixture
def key(gimmal_prefix: str) -> str:
    """Return a key, or the name of a queue, of this test's own."""
    return f"{gimmal_prefix}key"
