"""`ContainerCluster` on Windows. It needs the extra `containers`, and a Docker engine with the image `gimmal`."""

import pytest

from gimmal.errors import ConfigError
from gimmal.testing import ContainerCluster


def test_a_key_survives_the_kill_and_the_isolation_of_containers() -> None:
    try:
        cluster = ContainerCluster(nodes=3, partitions=16)
    except ConfigError as error:
        pytest.skip(str(error))
    with cluster, cluster.connect(timeout=30) as db:
        assert db.incr("key") == 1
        cluster.kill(leader := cluster.leader_of("key"))
        assert db.incr("key") == 2
        cluster.start(leader)
        cluster.wait_healthy()
        cluster.isolate(cluster.leader_of("key"))
        assert db.incr("key") == 3
