"""One node for the tests of task queues."""

from collections.abc import Iterator
from uuid import uuid4

import pytest

import gimmal
from gimmal.testing import LocalCluster


@pytest.fixture(scope="session")
def url() -> Iterator[str]:
    """A URL with an option and two seeds, of which the first is unreachable."""
    with LocalCluster(nodes=1, partitions=16) as cluster:
        url = f"gimmal://127.0.0.1:1,{cluster.seeds}/?timeout=20"
        yield url
        gimmal.shared(url).close()


@pytest.fixture
def db(url: str) -> gimmal.Client:
    return gimmal.shared(url)


@pytest.fixture
def name() -> str:
    """A name for the queue of one test."""
    return f"q{uuid4().hex}"
