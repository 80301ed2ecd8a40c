"""A cluster with one partition, from its first write through a failover to its move into one with more."""

from pathlib import Path

import pytest

import gimmal
from gimmal.cli import main
from gimmal.testing import LocalCluster
from gimmal.wire.limits import ATOMIC_MAX, OPERATIONS_MAX
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.slow

KEYS = {f"key:{number}": number for number in range(OPERATIONS_MAX + 100)}


def order(tx: gimmal.Transaction) -> None:
    count = tx.get("orders", 0)
    tx.set("orders", count + 1)
    tx.sadd("numbers", str(count))
    tx.produce("mail", count)


def test_it_survives_its_leader_and_moves_to_more_partitions(directories: Path) -> None:
    file = str(directories / "backup")
    with LocalCluster(3, partitions=1) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        assert db.set_many(KEYS) == len(KEYS)
        db.transact(order)
        cluster.wait_healthy()
        cluster.kill(cluster.leader_of("orders"))
        db.transact(order)
        assert db.get_many(KEYS) == KEYS
        assert main(["backup", file, "--seeds", cluster.seeds]) == 0
    with LocalCluster(1, partitions=64) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        assert main(["restore", file, "--seeds", cluster.seeds]) == 0
        assert (db.get("orders"), db.smembers("numbers")) == (2, {"0", "1"})
        assert [db.queue("mail").consume(timeout=PATIENCE_S).payload for _ in range(2)] == [0, 1]
        assert db.get_many(KEYS) == KEYS
        assert db.delete_many(KEYS) == len(KEYS)


def test_the_largest_atomic_calls_survive_their_leader_and_a_restart() -> None:
    names = [f"{{prices}}:{number}" for number in range(ATOMIC_MAX)]
    values = dict.fromkeys(names, bytes(400))
    with LocalCluster(3, partitions=1, data_dir=True) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        assert (db.set_many(values), db.sadd("names", *names)) == (ATOMIC_MAX, ATOMIC_MAX)
        cluster.wait_healthy()
        cluster.kill(leader := cluster.leader_of("names"))
        assert (db.get_many(names), db.smismember("names", names)) == (values, [True] * ATOMIC_MAX)
        assert (db.delete_many(names), db.srem("names", *names)) == (ATOMIC_MAX, ATOMIC_MAX)
        cluster.start(leader)
        cluster.wait_healthy()
        assert main(["verify", "--seeds", cluster.seeds]) == 0
