"""Whole clusters with a slow node: writes stay fast, and durability comes first."""

from math import inf

import pytest

from gimmal.admin.readiness import why_not_in_sync
from gimmal.cluster.table import PartitionRow
from tests.sim.cluster.checks.history import DONE
from tests.sim.cluster.faults import both_ways
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.node_subject import PARTITIONS, start_node
from tests.sim.cluster.plan import Machine, Plan, address_of
from tests.sim.cluster.simulation import Simulation
from tests.sim.cluster.timing.slow_nodes import CPU, DISK, LINKS

pytestmark = pytest.mark.slow

_NAMES = ("n1", "n2", "n3")
_MACHINES = tuple(Machine(name, 0.0, expect=3, is_durable=True, zone="", stores_replicas=True) for name in _NAMES)
_PLAN = Plan(1, (), _MACHINES, tuple(map(address_of, _NAMES)), NetworkConditions(), clients=1, batches=1, heal_at=1.0)


class Cluster(Simulation):
    """Three healthy nodes with disks."""

    def __init__(self) -> None:
        super().__init__(_PLAN, start_node)
        self.workload.begin()
        self.late_writes.begin()
        self.world.run(3.0)
        self.workload.probe()
        self.world.run(4.0)
        self.victim, self.other, self.meta_leader = sorted(
            self.world.hosts, key=lambda host: host.raft is not None and host.raft.is_leader
        )

    @property
    def rows(self) -> tuple[PartitionRow, ...]:
        table = self.world.checks.tables.newest(HOME)
        assert table is not None
        return table.partitions

    def in_sync_count(self, host: Host) -> int:
        return sum(member.name == host.name for row in self.rows for member in row.in_sync)

    def led_by(self, host: Host) -> list[int]:
        return [number for number, row in enumerate(self.rows) if row.leader == host.name]

    def status(self, host: Host) -> dict[str, int | str]:
        status: dict[str, int | str] = {}
        self.world.call_in_turn(host, lambda core, now: status.update(core.status(now)))
        while not status:
            self.world.run(self.world.now + 0.01)
        return status

    def in_sync(self) -> set[str]:
        return {host.name for host in self.world.hosts if host.core and not why_not_in_sync(self.status(host))}

    def exclude_victim(self) -> None:
        self.victim.sync_delay_s = 0.1
        self.slow_nodes.write(7.0)
        assert self.in_sync_count(self.victim) == 0


def test_writes_are_fast_again_and_the_node_returns_when_it_is_well() -> None:
    cluster = Cluster()
    cluster.slow_nodes.check_latency(cluster.meta_leader, DISK)
    assert cluster.in_sync_count(cluster.meta_leader) == 0
    assert cluster.status(cluster.meta_leader)["meta_role"] == "voter"
    assert cluster.in_sync() == {cluster.victim.name, cluster.other.name}
    cluster.world.run(cluster.world.now + 18.0)
    assert cluster.in_sync_count(cluster.meta_leader) == PARTITIONS
    assert cluster.led_by(cluster.meta_leader)


@pytest.mark.parametrize("kind", [CPU, LINKS])
def test_a_slow_leader_is_found_although_no_other_leader_has_writes(kind: str) -> None:
    cluster = Cluster()
    cluster.slow_nodes.check_latency(cluster.victim, kind, cluster.led_by(cluster.victim)[:1])


def test_a_slow_node_returns_behind_a_broken_link() -> None:
    cluster = Cluster()
    cluster.exclude_victim()
    cluster.victim.sync_delay_s = 0.0
    cluster.faults.cut(both_ways([(cluster.victim, cluster.other)]), 60.0)
    cluster.slow_nodes.write(25.0)
    assert max(cluster.slow_nodes.write(2.0)) < inf
    assert cluster.in_sync_count(cluster.victim)


def test_the_slow_node_takes_the_place_of_a_killed_one() -> None:
    cluster = Cluster()
    cluster.exclude_victim()
    cluster.world.kill(cluster.meta_leader)
    cluster.slow_nodes.write(3.5)
    # The history checks that these reads return the last confirmed writes.
    operations = cluster.workload.read_everything() + cluster.workload.probe()
    cluster.world.run(cluster.world.now + 3.0)
    assert {operation.outcome for operation in operations} == {DONE}
    assert cluster.slow_nodes.wait_s(), "the new leader of the meta group knows that the node is slow"
    assert not cluster.led_by(cluster.victim)
    assert not cluster.in_sync()

    cluster.world.start(cluster.meta_leader)
    cluster.slow_nodes.write(4.0)
    assert cluster.in_sync() == {cluster.meta_leader.name, cluster.other.name}, "a rolling restart can continue"


def test_a_flapping_node_stays_out_until_it_is_forgiven() -> None:
    cluster = Cluster()
    cluster.slow_nodes.flap(cluster.victim, down_s=3.0, up_s=3.0, lasts_s=30.0)
    cluster.world.run(cluster.world.now + 16.0)
    for _ in range(14):
        cluster.world.run(cluster.world.now + 1.0)
        assert cluster.in_sync_count(cluster.victim) == 0
    assert max(cluster.slow_nodes.write(1.0)) < inf
    for host in cluster.world.hosts:
        cluster.world.call_in_turn(host, lambda core, now: core.control.meta.forget_slow_nodes())
    cluster.world.run(cluster.world.now + 1.5)
    assert cluster.in_sync_count(cluster.victim) == PARTITIONS


def test_voters_whose_first_slow_write_has_not_ended_wait_for_a_leader_that_is_blocked_by_its_own() -> None:
    cluster = Cluster()
    leader, term = cluster.meta_leader, cluster.status(cluster.victim)["meta_term"]
    cluster.victim.sync_delay_s = cluster.other.sync_delay_s = 1.8
    cluster.workload.probe()
    cluster.world.run(cluster.world.now + 0.1)
    leader.stopped_until = cluster.world.now + 1.7  # its disk was the fastest, so its event loop writes
    cluster.world.run(cluster.world.now + 1.7)
    cluster.victim.sync_delay_s = cluster.other.sync_delay_s = 0.0
    cluster.world.run(cluster.world.now + 3.0)
    assert [cluster.status(host)["meta_term"] for host in cluster.world.hosts] == [term] * 3
