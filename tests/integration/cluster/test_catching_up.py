"""Copies that are cut off: what they refuse meanwhile, and how they catch up from the log.

`--away` says for how many seconds a node is cut off from the others: a moment, or, for those who measure, a minute.
"""

import time
from collections.abc import Iterator

import pytest

import gimmal
from gimmal.admin.requests import _ask, ask_status
from gimmal.cluster.table import Table
from gimmal.errors import OperationTimeout
from gimmal.hashing import key_slot, partition_of
from gimmal.store import keys as kv
from gimmal.testing import LocalCluster
from gimmal.types import Command
from gimmal.wire import commands
from gimmal.wire.codec import pack_value
from gimmal.wire.messages import FetchTable, Refusal, Reply, Request, TableRows
from tests.integration.cluster.test_replicas import Writers, check_counters, has_all_in_sync
from tests.integration.waiting import PATIENCE_S, wait_until

PARTITIONS = 16


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, partitions=PARTITIONS) as started:
        yield started


@pytest.fixture
def away_s(request: pytest.FixtureRequest) -> float:
    return float(request.config.getoption("--away"))


def fact(cluster: LocalCluster, name: str, which: str) -> int:
    return int(ask_status(cluster.addresses[name], 5.0)[which])


def total(cluster: LocalCluster, which: str) -> int:
    return sum(fact(cluster, name, which) for name in cluster.names)


def ask_directly(cluster: LocalCluster, name: str, command: Command) -> object:
    """Ask one node, as a client whose table is as old as that node's; return a result, or a Refusal."""
    found = _ask(cluster.addresses[name], FetchTable(b"", 0, 0, 0), PATIENCE_S)
    assert isinstance(found, TableRows)
    partition = partition_of(key_slot(commands.keys_of(command)[0]), PARTITIONS)
    epoch = Table.from_wire(found.table).partitions[partition].epoch
    request = Request(b"", 0, 0, 1, 0, 1_000, ((1, partition, epoch, 0, 0, command),))
    reply = _ask(cluster.addresses[name], request, PATIENCE_S)
    assert isinstance(reply, Reply)
    return Refusal(reply.refusals[0][1]) if reply.refusals else reply.results[0]


@pytest.mark.slow
def test_a_leader_that_is_cut_off_refuses_and_its_clients_go_on_with_the_majority(cluster: LocalCluster) -> None:
    leader = cluster.leader_of("k")
    others = [name for name in cluster.names if name != leader]
    write: Command = kv.set_command(b"k", pack_value("late"))
    with cluster.connect() as client, gimmal.connect(cluster.addresses[others[0]]) as other:
        client.set("k", "before")
        other.get("k")
        cluster.isolate(leader)
        with pytest.raises(OperationTimeout) as raised:
            client.set("k", "in flight", timeout=0.3)
        assert raised.value.maybe_applied, "it was sent, and nobody knows yet what becomes of it"

        client.set("k", "after", timeout=10.0)
        assert other.get("k", timeout=10.0) == "after"
        wait_until(
            lambda: ask_directly(cluster, leader, write) is Refusal.NOT_ENOUGH_REPLICAS,
            "the lease of the old leader ends",
        )
        waits = fact(cluster, leader, "uncommitted_bytes")
        assert ask_directly(cluster, leader, write) is Refusal.NOT_ENOUGH_REPLICAS
        assert ask_directly(cluster, leader, (kv.GET, b"k")) is Refusal.NOT_ENOUGH_REPLICAS
        assert fact(cluster, leader, "uncommitted_bytes") == waits, "what is refused is not even appended"
        assert client.get("k") == "after"

        cluster.heal()
        cluster.wait_healthy()
        wait_until(lambda: has_all_in_sync(cluster), f"{leader} has caught up")
        assert client.get("k") == other.get("k") == "after"
    assert cluster.compare_replicas().is_good


@pytest.mark.slow
def test_a_node_that_was_cut_off_catches_up_by_log(cluster: LocalCluster, away_s: float) -> None:
    name = cluster.leader_of("counter:0")
    with Writers(cluster) as writers:
        wait_until(lambda: len(writers.answered) == 3, "the first increments")
        sent = total(cluster, "snapshots_sent")
        cluster.isolate(name)
        heal_at_s = time.monotonic() + away_s
        writers.wait_for(100)  # so others lead now; the node that is cut off does not hear of it
        while time.monotonic() < heal_at_s:
            writers.wait_for(1)
        written = sum(writers.answered.values())
        cluster.heal()
        cluster.wait_healthy()
        wait_until(lambda: has_all_in_sync(cluster), f"{name} has caught up")
        writers.wait_for(20)
        print(f"{written:,} increments in about {away_s:g} s without {name}")
    check_counters(cluster, writers)
    assert total(cluster, "snapshots_sent") == sent, "the logs reached back that far"
    assert cluster.compare_replicas().is_good
