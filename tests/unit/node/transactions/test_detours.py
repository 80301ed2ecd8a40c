"""Leaders whose link is broken end their transactions through a third node."""

from itertools import combinations

import pytest

from gimmal.wire.component_messages import TransactionCommands
from gimmal.wire.messages import Message
from tests.harness.cluster.serial_cluster import SerialClient, SerialCluster

KEYS = [f"k{number}" for number in range(24)]


class Cluster(SerialCluster):
    detours = 0

    def send(self, address: str, message: Message) -> None:
        self.detours += isinstance(message, TransactionCommands) and not message.destination
        super().send(address, message)


def transfer_in_a_circle(db: SerialClient) -> None:
    for source, target in zip(KEYS, KEYS[1:] + KEYS[:1], strict=True):
        with db.transaction() as tx:
            tx.decr(source)
            tx.incr(target)
    assert db.get_many(KEYS) == dict.fromkeys(KEYS, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_one_way", [False, True])
@pytest.mark.parametrize(("nodes", "replicas"), [(3, 3), (5, 3), (5, 1)])
def test_transactions_commit_across_each_broken_link(nodes: int, replicas: int, is_one_way: bool) -> None:
    cluster = Cluster(nodes, replicas=replicas)
    db = SerialClient(cluster)
    followers = [name for name, core in cluster.cores.items() if not core.control.meta.is_leader]
    for one, other in combinations(followers, 2):
        cluster.cut = {(one, other)} if is_one_way else {(one, other), (other, one)}
        transfer_in_a_circle(db)
        cluster.cut = set()
        cluster.run(nodes)
    assert cluster.detours
    cluster.detours = 0
    transfer_in_a_circle(db)
    assert not cluster.detours
