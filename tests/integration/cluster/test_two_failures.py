"""Any two of five real nodes may fail."""

from collections.abc import Callable
from itertools import combinations

import pytest

from gimmal import Client
from gimmal.admin.requests import ask_status
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

PARTITIONS = 16
KEYS = {partition_of(key_slot(b"%d" % number), PARTITIONS): str(number) for number in range(500)}


def is_whole(db: Client) -> bool:
    partitions = db.cluster().partitions
    return all(len(row.in_sync) == len(row.replicas) == 3 and not row.adding for row in partitions)


def survive(cluster: LocalCluster, db: Client, pair: tuple[str, str]) -> int:
    """Kill two nodes, and write each partition that has two replicas left. Return their number."""
    wait_until(lambda: is_whole(db), "all replicas are in sync")
    left = [number for number, row in enumerate(db.cluster().partitions) if len({*row.replicas} - {*pair}) >= 2]
    cluster.kill(*pair)

    def has_majority(address: str) -> bool:
        status = ask_status(address, PATIENCE_S)
        return status["nodes_alive"] == 3 and bool(status["has_lease"])

    others = [address for name, address in cluster.addresses.items() if name not in pair]
    wait_until(lambda: all(map(has_majority, others)), f"the meta group has fenced {pair}, and grants leases")
    db.set_many({KEYS[number]: pair[0] for number in left})
    return len(left)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_meta_group_keeps_its_majority(full: bool, report: Callable[[str], None]) -> None:
    with LocalCluster(5, partitions=PARTITIONS, data_dir=True) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        voters = db.cluster().voters
        pairs = list(combinations(cluster.names, 2)) if full else [(voters[0], voters[1])]
        for pair in pairs:
            for name in {*cluster.names} - {*cluster.pids}:
                cluster.start(name)
            cluster.wait_healthy()
            written = survive(cluster, db, pair)
            report(
                f"\n  without {' and '.join(pair)}: {written} of {PARTITIONS} partitions had two replicas, all written"
            )
