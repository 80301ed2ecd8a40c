"""Mutants that take back the fix of a past defect. They show that `tests/sim/enumerations` would have found it."""

from collections.abc import Mapping
from math import inf
from typing import Any, Final

from gimmal.cluster import slow_nodes
from gimmal.cluster.membership.machine import Membership
from gimmal.cluster.meta import commands, rows
from gimmal.cluster.meta.voters import Voters
from gimmal.cluster.raft import Configuration, Raft, parameters
from gimmal.cluster.table import Table
from tests.sim.enumerations import test_lasting_faults, test_partition_leaders, test_slow_node_blame, test_voter_changes
from tests.sim.enumerations.lasting_faults import Cluster
from tests.sim.mutants.directed import of_test
from tests.sim.mutants.mutant import always


def _single_step(planner: Voters, raft: Raft, table: Table, now: float) -> Configuration | None:
    return planner._step(raft, raft.configuration, table, now)


def _ignoring_displaced(original: Any) -> Any:
    return lambda *arguments, awaits_displaced: original(*arguments, awaits_displaced=False)


def _as_after_a_stop(original: Any) -> Any:
    return lambda state, known, command: original(state, known, (commands.REGISTER_AFTER_STOP, *command[1:]))


def _as_if_sealed_before(original: Any) -> Any:
    def update_seal(state: Any, known: Any, command: Any) -> None:
        state.sealed |= {known.name}
        original(state, known, command)

    return update_seal


def _waits_of_all_leaders(waits_us: Mapping[str, Mapping[str, int]]) -> dict[str, int]:
    links = [({leader, follower}, us) for follower, by_leader in waits_us.items() for leader, us in by_leader.items()]
    return {
        follower: min((us for ends, us in links if follower not in ends and ends & {*leaders}), default=0)
        for follower, leaders in waits_us.items()
    }


ENUMERATIONS: Final = (
    of_test(
        "transactions take no detour around a broken link",
        (Membership, "detour_to", always(None)),
        test_lasting_faults.test_three_nodes_serve_with_a_faulty_link,
        fault=Cluster.break_link,
        one="A",
        other="B",
    ),
    of_test(
        "grace outlasts the stall of a disk",
        (parameters, "RECOVERED_AFTER_S", lambda _: inf),
        test_lasting_faults.test_a_past_stall_of_all_disks_does_not_delay_a_failover,
        node="M",
    ),
    of_test(
        "voters change one at a time",
        (Voters, "next_configuration", lambda _: _single_step),
        test_voter_changes.test_no_change_of_voters_weakens_the_group,
        size=4,
    ),
    of_test(
        "growing partition commits on one of two replicas",
        (rows, "with_second_replica", lambda _: lambda row: row),
        test_partition_leaders.test_no_order_of_events_loses_a_write,
        replicas="a",
        target="abc",
    ),
    of_test(
        "restored log leads without waiting for a displaced replica",
        (rows, "with_leader", _ignoring_displaced),
        test_partition_leaders.test_no_order_of_events_loses_a_write,
        replicas="abc",
        target="",
    ),
    of_test(
        "log of a crashed node counts as sealed",
        (commands, "_update_seal", _as_after_a_stop),
        test_partition_leaders.test_no_order_of_clean_stops_and_a_new_disk_loses_a_write,
        replicas="abc",
        exits=2,
    ),
    of_test(
        "clean stop seals a log that was cut after an earlier crash",
        (commands, "_update_seal", _as_if_sealed_before),
        test_partition_leaders.test_no_order_of_clean_stops_and_a_new_disk_loses_a_write,
        replicas="ab",
        exits=3,
    ),
    of_test(
        "follower blamed for its slow leader",
        (slow_nodes, "_waits_of_others", always({})),
        test_slow_node_blame.test_only_slow_nodes_are_blamed,
        names="abcd",
        slow="a",
    ),
    of_test(
        "follower blamed for two slow leaders",
        (slow_nodes, "_waits_of_others", lambda _: _waits_of_all_leaders),
        test_slow_node_blame.test_only_slow_nodes_are_blamed,
        names="abcde",
        slow="ab",
    ),
)
