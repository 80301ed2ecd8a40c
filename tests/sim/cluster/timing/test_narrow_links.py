"""Large values on links that are narrow, but lose nothing: each byte travels about once, and healthy nodes stay."""

from collections.abc import Iterable
from typing import Any

import pytest

from gimmal.client.core.calls import Call
from gimmal.cluster.table import ALIVE, Table
from gimmal.replication.controlled_shutdown import LeadershipTransfer
from gimmal.replication.parameters import BYTES_PER_S_MIN, SLOW_AFTER_MAX_S
from gimmal.store.keys import set_command
from gimmal.wire.codec import pack_value
from tests.sim.cluster.faults import both_ways
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.node_subject import PARTITIONS
from tests.sim.cluster.timing.test_slow_nodes import Cluster
from tests.sim.cluster.workload import partition_of

pytestmark = pytest.mark.slow

MIB = 2**20
MBIT = 125_000  # bytes per second
_COPIES_MAX = 1.1
_KEYS = {partition_of(key): key.encode() for key in (f"large{number}" for number in range(200))}


class NarrowCluster(Cluster):
    """Three healthy nodes, and a bandwidth between them. Their client has no limit."""

    def __init__(self, bytes_per_s: float) -> None:
        super().__init__()
        hosts = self.world.hosts
        self.links = [self.world.network.link(one, other.address) for one in hosts for other in hosts]
        for link in self.links:
            link.bytes_per_s = bytes_per_s

    @property
    def table(self) -> Table:
        table = self.world.checks.tables.newest(HOME)
        assert table is not None
        return table

    def received_bytes(self, host: Host) -> int:
        return sum(link.carried_bytes for link in self.links if link.target is host)

    def begin_write(self, partition: int, size_bytes: int) -> list[Call[Any]]:
        """Start to write a value. The returned list gets the call when it has ended."""
        ended: list[Call[Any]] = []
        call = Call([(partition, set_command(_KEYS[partition], pack_value(bytes(size_bytes - 100))))], list)
        call.waiter = lambda call, now: ended.append(call)
        self.clients.start(self.clients.machines[0], [call], 100.0)
        return ended

    def write(self, partition: int, size_bytes: int) -> None:
        """Write a value, beside small writes to all partitions."""
        ended = self.begin_write(partition, size_bytes)
        ends_at = self.world.now + 20.0
        while not ended and self.world.now < ends_at:
            self.slow_nodes.write(0.8)
        assert ended
        ended[0].outcome()

    def restart_victim(self, partitions: Iterable[int], bytes_per_s: float, *, is_in_logs: bool) -> None:
        """Give partitions a value of 8 MiB each. Start the victim without its replicas, and count the bytes anew."""
        world, victim = self.world, self.victim
        if is_in_logs:
            world.kill(victim)
        for partition in partitions:
            self.write(partition, 8 * MIB)
        if not is_in_logs:
            world.kill(victim)
        victim.stored_log = None
        world.run(world.now + 2.0)
        for link in self.links:
            link.bytes_per_s, link.carried_bytes = bytes_per_s, 0
        world.start(victim)


@pytest.mark.parametrize(("mbit", "mib"), [(100, 8), (40, 2)])
def test_large_values_travel_once_and_do_not_change_the_table(mbit: int, mib: int) -> None:
    cluster = NarrowCluster(mbit * MBIT)
    version, writes = cluster.table.version, 6
    for partition in range(writes):
        cluster.write(partition, mib * MIB)
    cluster.slow_nodes.write(2.0)
    assert sum(map(cluster.received_bytes, cluster.world.hosts)) <= _COPIES_MAX * 2 * writes * mib * MIB
    assert cluster.table.version == version
    assert not cluster.slow_nodes.wait_s(), "no node counts as slow"


def test_a_value_travels_once_and_its_leader_stays_on_a_link_that_is_too_slow_for_the_isr() -> None:
    cluster = NarrowCluster(10 * MBIT)
    leaders = [(row.leader, row.epoch) for row in cluster.rows]
    cluster.write(0, 8 * MIB)
    cluster.slow_nodes.write(3.0)
    assert sum(map(cluster.received_bytes, cluster.world.hosts)) <= _COPIES_MAX * 2 * 8 * MIB
    assert [(row.leader, row.epoch) for row in cluster.rows] == leaders
    assert [cluster.in_sync_count(host) for host in cluster.world.hosts] == [PARTITIONS] * 3


@pytest.mark.parametrize("mbit", [100, 10])
@pytest.mark.parametrize("is_in_logs", [False, True], ids=["snapshots", "logs"])
def test_a_node_that_catches_up_gets_its_data_once(mbit: int, *, is_in_logs: bool) -> None:
    cluster = NarrowCluster(1_000 * MBIT)
    world, victim, values = cluster.world, cluster.victim, 4
    cluster.restart_victim(range(values), mbit * MBIT, is_in_logs=is_in_logs)
    others = [host for host in world.hosts if host is not victim]
    ends_at = world.now + 60.0
    while cluster.in_sync_count(victim) < PARTITIONS and world.now < ends_at:
        cluster.slow_nodes.write(0.8)
        assert all(row.status == ALIVE for row in cluster.table.nodes)
        assert [cluster.in_sync_count(host) for host in others] == [PARTITIONS] * 2
    assert cluster.in_sync_count(victim) == PARTITIONS
    assert 1 <= cluster.received_bytes(victim) / (values * 8 * MIB) + 0.01 <= _COPIES_MAX


@pytest.mark.parametrize("is_in_logs", [False, True], ids=["snapshots", "logs"])
def test_a_suggested_transfer_waits_while_a_large_value_is_copied(*, is_in_logs: bool) -> None:
    cluster = NarrowCluster(1_000 * MBIT)
    world, leader = cluster.world, cluster.other
    partition = cluster.led_by(leader)[0]
    cluster.restart_victim([partition], 40 * MBIT, is_in_logs=is_in_logs)
    while cluster.received_bytes(cluster.victim) < MIB:  # a link counts a message when it is sent
        world.run(world.now + 0.1)
    row = cluster.rows[partition]
    transfer = LeadershipTransfer(partition, row.epoch, row.version, cluster.meta_leader.name)
    world.call_in_turn(leader, lambda core, now: core.data.transfer_leaderships([transfer], now))
    world.run(world.now + 8.0)
    assert cluster.in_sync_count(cluster.victim) == PARTITIONS
    assert cluster.received_bytes(cluster.victim) <= _COPIES_MAX * 8 * MIB


def test_a_follower_that_stops_replying_during_a_large_write_leaves_the_isr_in_the_stated_time() -> None:
    cluster = NarrowCluster(100 * MBIT)
    world, size_bytes = cluster.world, 8 * MIB
    partition = cluster.led_by(cluster.other)[0]
    cluster.faults.cut(both_ways([(cluster.other, cluster.victim)]), 60.0)  # so the meta group does not fence it
    ended = cluster.begin_write(partition, size_bytes)
    world.run(world.now + SLOW_AFTER_MAX_S + size_bytes / BYTES_PER_S_MIN)
    assert cluster.victim.name not in [member.name for member in cluster.rows[partition].in_sync]
    assert ended
