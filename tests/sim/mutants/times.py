"""Mutants of the rules for the time and the date of a cluster."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from gimmal.cluster.table import ALIVE, FENCED
from gimmal.node import cluster_clock
from gimmal.node.cluster_clock import ClusterClock
from gimmal.node.queues import scheduler
from gimmal.node.queues.scheduler import Scheduler
from gimmal.store.queues.message import Schedule
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import Machine, Plan, with_clock_faults
from tests.sim.cluster.timing.time_checks import AGREED, NOT_EARLY
from tests.sim.mutants.directed import with_fixtures
from tests.sim.mutants.mutant import Mutant, always
from tests.unit.node import test_cluster_clock as clock_tests
from tests.unit.node.queues import test_dates as date_tests


def _only(kind: str) -> Callable[[Plan], Plan]:
    """Return a workload of three nodes with one kind of fault."""
    names = ("n1", "n2", "n3")
    machines = tuple(Machine(name, 0.1, len(names), is_durable=True, zone="") for name in names)

    def workload(plan: Plan) -> Plan:
        calm = Plan(plan.seed, (), machines, tuple(map(kinds.address_of, names)), NetworkConditions())
        return with_clock_faults(replace(calm, batches=10, heal_at=22.0, ends_at=35.0), [kind])

    return workload


def _own_clock(original: Any) -> Any:
    return lambda clock, table, walls_ms: (
        original(clock, table, walls_ms) if clock.is_set else [*walls_ms.values()][-1:]
    )


def _never_fenced(original: Any) -> Any:
    return lambda table, name, status: status == ALIVE


def _keeping_its_time(original: Any) -> Any:
    return lambda table, name, status: status != FENCED and original(table, name, status)


def _forgetting(original: Any) -> Any:
    return lambda schedule, after_ms: original(schedule._replace(fired=()), after_ms)


def _waiting_for_the_plan(original: Any) -> Any:
    def watch(component: Scheduler, planned: Any, schedule: Schedule) -> None:
        component._timers.set(planned, schedule.next_ms)

    return watch


TIMES: Final = (
    Mutant(
        "first time from the leader's wall clock",
        ((ClusterClock, "_majority_dates", _own_clock), (ClusterClock, "_waits_for_more", always(False))),
        test=clock_tests.test_the_first_time_is_the_median_of_all_wall_clocks,
        detected_by=(NOT_EARLY,),
        workload=_only(kinds.WRONG_CLOCK),
    ),
    Mutant(
        "paused clock does not catch up",
        ((ClusterClock, "_catch_up", always(None)),),
        test=with_fixtures(clock_tests.test_clocks_that_have_stood_still_catch_up_at_once, paused=("n1",)),
        detected_by=(AGREED,),
        workload=_only(kinds.STOPPED_CLOCK),
    ),
    Mutant(
        "date does not follow the wall clocks",
        ((ClusterClock, "_keep_date", always(None)),),
        test=with_fixtures(
            clock_tests.test_the_date_follows_most_wall_clocks_and_the_time_does_not, step_ms=-172_800_000
        ),
        detected_by=(AGREED,),
        workload=_only(kinds.STEPPED_CLOCKS),
    ),
    Mutant(
        "later one of two wall clocks",
        ((cluster_clock, "nearest_to_logs", lambda original: lambda dates_ms, _: max(dates_ms)),),
        test=clock_tests.test_two_nodes_that_disagree_wait_and_then_take_the_clock_nearest_to_their_logs,
    ),
    Mutant(
        "first time before the end of the logs",
        ((ClusterClock, "on_restored", always(None)),),
        test=clock_tests.test_clocks_that_were_set_back_while_all_nodes_were_down_correct_the_date_before_any_serves,
    ),
    Mutant(
        "time of a fenced node counts",
        ((cluster_clock, "_has_status", _never_fenced),),
        test=clock_tests.test_a_fenced_node_that_has_drifted_ahead_takes_the_time_of_the_others,
    ),
    Mutant(
        "fenced node keeps its time",
        ((cluster_clock, "_has_status", _keeping_its_time),),
        test=clock_tests.test_a_fenced_node_that_has_drifted_ahead_takes_the_time_of_the_others,
    ),
    Mutant(
        "schedule forgets its fired dates",
        ((scheduler, "first_unfired_ms", _forgetting),),
        test=date_tests.test_no_time_fires_twice_when_the_date_goes_back,
    ),
    Mutant(
        "schedule keeps a plan of a wrong date",
        ((Scheduler, "_watch", _waiting_for_the_plan),),
        test=date_tests.test_a_schedule_continues_after_the_date_was_a_year_ahead,
    ),
)
