"""The pytest plugin: a cluster for the test session, and a key prefix or a store for each test.

The report of a failed test that used the cluster has the last lines of the nodes' logs, unless the cluster has been
closed. pytest loads this module wherever gimmal is installed, so it imports the cluster only when a test needs it.
"""

import contextlib
import secrets
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING

import pytest

from gimmal.errors import ClientClosed

if TYPE_CHECKING:
    from gimmal.testing.local_cluster import LocalCluster


@pytest.fixture(scope="session")
def gimmal_cluster() -> "Iterator[LocalCluster]":
    """A `LocalCluster` of three nodes, shared by all tests of the session."""
    from gimmal.testing.local_cluster import LocalCluster  # noqa: PLC0415

    with LocalCluster(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def gimmal_prefix() -> str:
    """A unique prefix for the keys of one test, such as `"5f0c1e2ab93d:"`."""
    return f"{secrets.token_hex(6)}:"


@pytest.fixture
def gimmal_store(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of an empty local store. During the test, it replaces GIMMAL_URL and the address of every `App`."""
    from gimmal.client.options import url_of  # noqa: PLC0415
    from gimmal.client.sync.client import shared  # noqa: PLC0415
    from gimmal.worker.app import App  # noqa: PLC0415

    url = url_of(tmp_path_factory.mktemp("gimmal"))
    monkeypatch.setenv("GIMMAL_URL", url)
    monkeypatch.setattr(App, "_url_in_test", url)
    with shared(url):
        yield url


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the nodes' logs to the report of a failed test."""
    report = yield
    if report.failed:
        cluster = (getattr(item, "funcargs", None) or {}).get("gimmal_cluster")
        if cluster is not None:
            with contextlib.suppress(ClientClosed):
                logs = {name: cluster.log_tail(name) for name in cluster.names}
                report.sections += [(f"log of gimmal node {name}", log) for name, log in logs.items()]
    return report
