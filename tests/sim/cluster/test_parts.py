"""Clocks, disk and links of a simulated machine, plans of schedules, and the crash budget."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from random import Random

import pytest

from gimmal.types import Incarnation
from gimmal.wire.peer_messages import Heartbeat
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.budget import Budget
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.disk import Disk, Write
from tests.sim.cluster.host import Host, Settings
from tests.sim.cluster.network import Network, NetworkConditions, Refused, Unreachable
from tests.sim.cluster.plan import draw_plan
from tests.sim.cluster.simulation import Simulation
from tests.sim.cluster.subject import UNREGISTERED
from tests.sim.cluster.toy_core import start_toy

# -- clocks -----------------------------------------------------------------------------------------------------------


def test_a_clock_changes_its_rate_without_a_jump() -> None:
    clock = HostClock(500.0, 0, 1.02)
    assert clock.seconds(100.0) == pytest.approx(602.0)
    clock.set_rate(100.0, 0.98)
    assert clock.seconds(100.0) == pytest.approx(602.0)
    assert clock.seconds(200.0) == pytest.approx(700.0)
    assert clock.time_of(clock.seconds(123.0)) == pytest.approx(123.0)


def test_a_timer_never_fires_early() -> None:
    clock = HostClock(1 / 3, 0, 1.01)
    assert clock.instant(clock.time_of(7.7), 7.7).seconds >= 7.7


def test_the_wall_clock_can_be_changed() -> None:
    clock = HostClock(500.0, 1_000, 1.0)
    before = clock.instant(1.0, 0.0)
    clock.shift_wall(-3_000)
    after = clock.instant(1.0, 0.0)
    assert (after.seconds, after.unix_ms) == (before.seconds, before.unix_ms - 3_000)


# -- disk -------------------------------------------------------------------------------------------------------------


def test_synced_data_and_any_prefix_of_the_rest_survive_a_crash() -> None:
    rng, found = Random(1), Counter[bytes]()
    for _ in range(200):
        disk = Disk()
        disk.write(Write(b"safe"))
        disk.sync()
        disk.write(Write(b"1234"))
        is_torn = disk.crash(rng)
        assert is_torn == (disk.read() not in (b"safe", b"safe1234"))
        found[disk.read()] += 1
    assert set(found) == {b"safe", b"safe1", b"safe12", b"safe123", b"safe1234"}


def test_a_replacement_is_atomic() -> None:
    rng, found = Random(1), set()
    for _ in range(50):
        disk = Disk()
        disk.write(Write(b"old"))
        disk.sync()
        disk.write(Write(b"new and longer", replaces=True))
        disk.crash(rng)
        found.add(disk.read())
    assert found == {b"old", b"new and longer"}


def test_a_power_loss_keeps_synced_data_and_any_pages_of_the_rest() -> None:
    rng, found = Random(1), set()
    for _ in range(500):
        disk = Disk()
        disk.write(Write(b"s" * 32))
        disk.sync()
        disk.write(Write(b"a" * 32 + b"b" * 64))
        disk.crash(rng)
        disk.lose_power(rng)
        found.add(disk.read())
    assert all(content.startswith(b"s" * 32) for content in found)
    assert b"s" * 32 + bytes(32) + b"b" * 64 in found, "a later page without an earlier one"
    assert b"s" * 32 + b"a" * 32 + bytes(64) in found
    assert b"s" * 32 in found


def test_a_process_reads_data_that_a_later_power_loss_destroys() -> None:
    found = set()
    for seed in range(50):
        disk = Disk()
        disk.write(Write(b"unsynced"))
        rng = Random(seed)
        disk.crash(rng)
        before = disk.read()
        disk.lose_power(rng)
        found.add((before, disk.read()))
    assert {(b"unsynced", b"unsynced"), (b"unsynced", b"")} <= found


def test_a_sync_after_a_failed_one_writes_nothing() -> None:
    disk = Disk()
    disk.write(Write(b"lost"))
    disk.fail_sync()
    assert disk.read() == b"lost"
    disk.write(Write(b""))
    disk.sync()
    disk.lose_power(Random(2))
    assert b"lost" not in disk.read()


# -- network ----------------------------------------------------------------------------------------------------------


class Harness:
    """A network of three machines. `arrivals` collects the messages."""

    def __init__(self, **conditions: float) -> None:
        self.arrivals: list[tuple[float, str, object]] = []
        self.counts: Counter[str] = Counter()
        self.network = Network(NetworkConditions(**conditions), Random(1), self._post, self.counts)  # type: ignore[arg-type]
        self.hosts = [Host(Settings(name, f"{name}:1", (), 0, False), HostClock(0.0, 0, 1.0)) for name in "abc"]
        for host in self.hosts:
            self.network.attach(host)

    def _post(self, time: float, host: Host, item: object, source: Host) -> None:
        self.arrivals.append((time, host.name, item))

    def send(self, source: int, target: int, at: float = 0.0, count: int = 1) -> None:
        for number in range(count):
            message = Heartbeat(b"", 0, 0, 0, "a", number)
            self.network.send(self.hosts[source], self.hosts[target].address, message, at)


def test_a_link_keeps_the_order_of_messages_unless_it_reorders() -> None:
    harness = Harness(delay_mean_s=0.01)
    harness.send(0, 1, count=100)
    times = [time for time, _, _ in harness.arrivals]
    assert times == sorted(times)
    shuffled = Harness(delay_mean_s=0.01, is_reordering=True)
    shuffled.send(0, 1, count=100)
    assert shuffled.counts["messages_reordered"]
    assert [time for time, _, _ in shuffled.arrivals] != sorted(time for time, _, _ in shuffled.arrivals)


def test_messages_are_dropped_and_duplicated_at_the_configured_rates() -> None:
    harness = Harness(loss=0.2, duplication=0.1)
    harness.send(0, 1, count=1000)
    assert 150 < harness.counts["messages_lost"] < 250
    assert 50 < harness.counts["messages_duplicated"] < 110
    assert len(harness.arrivals) == 1000 - harness.counts["messages_lost"] + harness.counts["messages_duplicated"]


def test_a_duplicate_is_another_object() -> None:
    harness = Harness(duplication=1.0)
    harness.send(0, 1)
    (_, _, one), (_, _, other) = harness.arrivals
    assert one == other
    assert one is not other


def test_cuts_are_one_way_and_may_overlap() -> None:
    harness = Harness()
    one, other, _ = harness.hosts
    for change in (1, 1, -1):
        harness.network.cut([one], [other], change)
    harness.send(0, 1)
    harness.send(1, 0)
    assert [name for _, name, _ in harness.arrivals] == ["a"]
    harness.network.cut([one], [other], -1)
    harness.send(0, 1)
    assert [name for _, name, _ in harness.arrivals] == ["a", "b"]


def test_clogged_messages_arrive_together() -> None:
    harness = Harness()
    harness.network.link(harness.hosts[0], "b:1").clogged_until = 9.0
    harness.send(0, 1, at=1.0)
    harness.send(0, 1, at=5.0)
    assert [time for time, _, _ in harness.arrivals] == [9.0, 9.0]


def test_a_refusal_returns_to_the_sending_process_unless_the_link_is_cut() -> None:
    harness = Harness(refusal=1.0)
    one, other, _ = harness.hosts
    one.generation = 3
    harness.network.refuse(one, other, 1.0)
    assert harness.arrivals[0][1:] == ("a", Refused("b:1", 3))
    harness.network.cut([other], [one], 1)
    harness.network.refuse(one, other, 1.0)
    assert len(harness.arrivals) == 1


def test_a_stopped_machine_refuses_connections_or_is_unreachable_or_silent() -> None:
    def signals(refusal: float) -> set[type]:
        harness = Harness(refusal=refusal)
        for _ in range(50):
            harness.network.refuse(harness.hosts[0], harness.hosts[1], 1.0)
        return {type(item) for _, _, item in harness.arrivals}

    assert [signals(refusal) for refusal in (0.0, 0.5, 1.0)] == [set(), {Unreachable, Refused}, {Refused}]


def test_messages_can_pass_the_codec() -> None:
    harness = Harness(uses_codec=True)
    harness.send(0, 1)
    assert harness.arrivals[0][2] == Heartbeat(b"", 0, 0, 0, "a", 0)


# -- plans and budgets ------------------------------------------------------------------------------------------------


def test_every_plan_is_valid() -> None:
    seen: Counter[str] = Counter()
    for seed in range(500):
        plan = draw_plan(seed)
        assert plan == draw_plan(seed)
        assert len(plan.kinds) >= kinds.FAULTS_MIN
        assert kinds.NODES_MIN <= len(plan.machines) <= kinds.NODES_MAX
        assert plan.ends_at >= plan.heal_at + plan.half_heal_s + 8.0
        assert plan.batches >= 300
        expected = {machine.expect for machine in plan.machines if machine.expect}
        assert len(expected) == 1
        assert expected == {1} or 2 * max(expected) > len(plan.machines)
        bootstrapping = {kinds.address_of(machine.name) for machine in plan.machines if machine.expect}
        assert bootstrapping <= set(plan.seeds)
        seen.update(plan.kinds)
        seen["codec"] += plan.conditions.uses_codec
        seen["losses"] += plan.may_lose
    assert set(seen) == {*kinds.KINDS, *kinds.OPERATIONS, "codec", "losses"}
    assert min(seen.values()) > 40


def start_toy_cluster(is_durable: bool, *, may_lose: bool = True) -> Simulation:
    """Return a toy cluster of three nodes without faults. Its leader has the only replica of all data."""
    machines = tuple(kinds.Machine(f"n{number}", 0.0, 3, is_durable, "") for number in (1, 2, 3))
    seeds = tuple(kinds.address_of(machine.name) for machine in machines)
    simulation = Simulation(
        kinds.Plan(1, (), machines, seeds, NetworkConditions(), batches=0, may_lose=may_lose), start_toy
    )
    simulation.world.run(3.0)
    return simulation


@pytest.mark.source_only
def test_a_node_without_a_disk_may_not_crash_if_the_quorum_needs_it() -> None:
    simulation = start_toy_cluster(is_durable=False)
    leader, follower, _ = simulation.world.hosts
    assert not simulation.budget.may_crash(leader)
    assert simulation.budget.may_crash(follower)


@pytest.mark.source_only
def test_a_node_with_a_disk_may_crash_at_any_time() -> None:
    simulation = start_toy_cluster(is_durable=True)
    assert simulation.budget.may_crash(simulation.world.hosts[0])


@pytest.mark.source_only
def test_the_only_replica_may_not_crash() -> None:
    simulation = start_toy_cluster(is_durable=True, may_lose=False)
    leader, follower, _ = simulation.world.hosts
    assert not simulation.budget.may_crash(leader)
    assert simulation.budget.may_crash(follower)


def set_replicas(simulation: Simulation, in_sync: Sequence[Host], eligible: Sequence[Host] = ()) -> None:
    """Give the newest table one partition with these replicas."""
    tables = simulation.world.checks.tables
    newest = tables.newest("home")
    assert newest is not None
    isr, elr = (
        tuple(Incarnation(host.name, host.identity.incarnation) for host in each) for each in (in_sync, eligible)
    )
    row = newest.partitions[0]._replace(in_sync=isr, eligible=elr)
    tables.history(newest.cluster).newest = replace(newest, partitions=(row,))


@pytest.mark.source_only
def test_the_second_of_two_replicas_may_not_crash_before_the_first_is_replaced() -> None:
    simulation = start_toy_cluster(is_durable=True, may_lose=False)
    one, other, third = simulation.world.hosts
    for in_sync, eligible in (([one, other], []), ([one], [other]), ([one, other, third], [])):
        set_replicas(simulation, in_sync, eligible)
        assert simulation.budget.may_crash(one)
    simulation.world.kill(third)
    assert not simulation.budget.may_crash(one)


@pytest.mark.source_only
def test_a_replica_may_not_crash_if_a_machine_that_starts_later_may_replace_the_other() -> None:
    simulation = start_toy_cluster(is_durable=True, may_lose=False)
    one, other, _ = simulation.world.hosts
    set_replicas(simulation, [one, other])
    assert simulation.budget.may_crash(one)
    simulation.world.attach(Host(replace(other.settings, address="late.sim:7701"), HostClock(0.0, 0, 1.0)))
    assert not simulation.budget.may_crash(one)


@pytest.mark.source_only
def test_the_last_seed_may_not_leave_the_cluster() -> None:
    simulation = start_toy_cluster(is_durable=True)
    _, one, other = simulation.world.hosts
    assert simulation.budget.may_lose(one)
    other.settings.seeds = (one.address,)
    assert not simulation.budget.may_leave(one.name)
    assert not simulation.budget.may_lose(one)


@pytest.mark.source_only
def test_a_coordinator_may_not_be_lost_for_good_before_it_has_joined() -> None:
    simulation = start_toy_cluster(is_durable=True)
    _, one, _ = simulation.world.hosts
    one.identity = UNREGISTERED
    assert simulation.budget.may_crash(one)
    assert not simulation.budget.may_lose(one)


@pytest.mark.source_only
def test_unregistered_nodes_must_stay_too_few_to_bootstrap() -> None:
    simulation = start_toy_cluster(is_durable=False)
    _, one, other = simulation.world.hosts
    for host in simulation.world.hosts:
        host.settings.expect = 2
    simulation.world.kill(one)
    assert not simulation.budget.may_crash(other)
    simulation.faults.restart(one)
    simulation.world.run(8.0)
    assert simulation.budget.may_crash(other)


@pytest.mark.source_only
def test_one_member_may_lose_its_memory_during_the_bootstrap() -> None:
    simulation = start_toy_cluster(is_durable=False)
    budget = Budget(simulation.world, may_lose=True)
    simulation.world.checks.tables.cluster_by_group.clear()
    one, other, _ = simulation.world.hosts
    assert budget.may_crash(one)
    budget.record_crash(one)
    assert not budget.may_crash(other)
