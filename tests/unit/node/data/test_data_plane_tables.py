"""The partitions that a node serves follow the cluster table. Replicas are bound to the incarnation of the node."""

import random
from dataclasses import replace
from math import inf
from typing import Any

import pytest

from gimmal.cluster.table import FENCED, Table
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.store import keys as kv
from gimmal.types import Incarnation
from gimmal.wire.messages import FetchTable, Refusal, TableRows
from tests.harness.cluster.data_planes import (
    NEW,
    ONE,
    PARTITIONS,
    START,
    TABLE,
    execute,
    get,
    later,
    new_core,
    reply_to,
    set_,
)


def changed(table: Table, incarnation: int = 1, **fields: Any) -> Table:
    """Return the next version of a table, with changed fields in all partitions."""
    version = table.version + 1
    partitions = tuple(
        row._replace(epoch=row.epoch + 1, version=row.version + 1, changed_at=version, **fields)
        for row in table.partitions
    )
    nodes = tuple(row._replace(incarnation=incarnation, changed_at=version) for row in table.nodes)
    return Table(table.cluster, version, table.voters, nodes, partitions)


FENCED_TABLE = changed(TABLE, leader=None, in_sync=(), eligible=(Incarnation("n1", 1),))
BACK_TABLE = changed(FENCED_TABLE, leader="n1", in_sync=(Incarnation("n1", 1),), eligible=())


def test_a_node_without_a_table_leads_no_partition() -> None:
    plane = DataPlane("n1", MemoryLimits(), random.Random(1), later(0))
    assert plane.status()["partitions_led"] == 0
    assert execute(plane, get(b"k")) == [Refusal.MOVED]


def test_a_partition_without_a_leader_is_kept_and_not_served() -> None:
    plane = new_core()
    execute(plane, set_(b"k"), set_(b"l", ttl_ms=50))
    plane.adopt(FENCED_TABLE, 1, START)
    assert execute(plane, set_(b"k")) == [Refusal.MOVED]
    assert (plane.status()["partitions_led"], plane.status()["partitions_held"]) == (0, PARTITIONS)
    assert plane.status()["entries"] == 2


def test_a_leader_that_is_elected_again_has_its_data() -> None:
    plane = new_core()
    execute(plane, set_(b"k"))
    plane.adopt(FENCED_TABLE, 1, START)
    plane.adopt(BACK_TABLE, 1, START)
    assert execute(plane, get(b"k")) == [NEW + ONE]
    assert {replica.epoch for replica in plane.serving.served.values()} == {3}


def test_keys_of_a_partition_that_is_led_again_expire() -> None:
    plane = new_core()
    execute(plane, set_(b"k", ttl_ms=500))
    plane.adopt(FENCED_TABLE, 1, START)
    plane.tick(later(1))  # only a leader expires keys
    assert plane.status()["entries"] == 1
    plane.adopt(BACK_TABLE, 1, START)
    plane.tick(later(1))
    assert plane.status()["entries"] == 0


def test_keys_of_a_partition_that_is_led_again_can_be_evicted() -> None:
    plane = new_core(MemoryLimits(max_entries=2, policy="lru"))
    execute(plane, set_(b"{t}a"), set_(b"{t}b"))
    plane.adopt(FENCED_TABLE, 1, START)
    plane.adopt(BACK_TABLE, 1, START)
    execute(plane, set_(b"{t}c"))
    assert plane.status()["evicted"] == 1
    assert execute(plane, (kv.EXISTS, b"{t}a")) == [False], "the oldest key is evicted"


def test_eviction_skips_keys_of_partitions_without_a_leader() -> None:
    plane = new_core(MemoryLimits(max_entries=1, policy="lru"))
    execute(plane, set_(b"k"))
    (home,) = [partition for partition, keys in plane.serving.leadership.keys.items() if keys.records]
    one_lost = list(TABLE.partitions)
    one_lost[home] = FENCED_TABLE.partitions[home]
    plane.adopt(Table(TABLE.cluster, 2, TABLE.voters, TABLE.nodes, tuple(one_lost)), 1, START)
    others = [key for key in (b"a", b"b", b"c", b"d", b"e") if execute(plane, set_(key)) == [True]]
    assert others, "other partitions accept writes"


def test_a_new_incarnation_starts_without_data() -> None:
    plane = new_core()
    execute(plane, set_(b"k"))
    reborn = changed(TABLE, incarnation=5, in_sync=(Incarnation("n1", 5),))
    plane.adopt(reborn, 5, START)
    assert execute(plane, get(b"k")) == [None]
    assert plane.status()["entries"] == 0


def test_a_leader_row_for_an_older_incarnation_is_not_served() -> None:
    plane = new_core()
    plane.adopt(changed(TABLE, incarnation=5), 5, START)  # the ISR still has incarnation 1
    assert execute(plane, get(b"k")) == [Refusal.MOVED]


def test_a_client_gets_the_rows_changed_since_its_table() -> None:
    plane = new_core()
    nodes = tuple(row._replace(status=FENCED, changed_at=2) for row in TABLE.nodes)
    plane.adopt(replace(TABLE, version=2, nodes=nodes), 1, START)
    plane.receive(b"peer", FetchTable(TABLE.cluster, 0, 0, 1), later(0))
    ((_, rows),) = plane.drain()
    assert isinstance(rows, TableRows)
    _, version, since, _, node_rows, partition_rows, *_ = rows.table
    assert (version, since, len(node_rows), len(partition_rows)) == (2, 1, 1, 0)
    assert TABLE.updated(rows.table) == plane.table


@pytest.mark.parametrize("version", [0, 99])
def test_a_client_of_another_cluster_or_none_gets_the_full_table(version: int) -> None:
    plane = new_core()
    rows = reply_to(plane, FetchTable(b"", 0, 0, version))
    assert isinstance(rows, TableRows)
    assert Table.from_wire(rows.table) == TABLE


def test_a_new_incarnation_has_no_lease() -> None:
    plane = DataPlane("n1", MemoryLimits(), random.Random(1), later(0))
    assert plane.serving.leadership.lease_until_s == -inf
    plane.adopt(TABLE, 1, START)
    assert plane.serving.leadership.lease_until_s == -inf, "a new incarnation starts without a lease"
