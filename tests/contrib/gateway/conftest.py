"""A gateway in front of one node, for each module that needs one."""

from collections.abc import Iterator
from typing import Any

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.talking import connect


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, partitions=64) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def port(cluster: LocalCluster) -> Iterator[int]:
    """Database 0 is shared, so that tests can use its keys from Python. It and database 1 use all partitions."""
    with gateway(cluster.seeds, "--share-keys", "--spread=1") as port:
        yield port


@pytest.fixture
def client(port: int) -> Iterator[Any]:
    with connect(port) as client:
        client.flushall()
        yield client
