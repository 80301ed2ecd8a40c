"""Mutants of the rules by which components are woken.

`tests/unit/node/leader/test_wakeups.py` also disables the wake-up of each single component.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Final

from gimmal.node.data import plane
from gimmal.node.data.eviction import Eviction
from gimmal.node.data.memory import MemoryLimiter
from gimmal.node.leader.router import Router
from tests.sim.mutants.directed import of_test
from tests.sim.mutants.mutant import always
from tests.unit.node.data import test_full_followers
from tests.unit.node.leader import test_router, test_wakeups


def _without_waking(original: Callable[..., Any]) -> Callable[..., Any]:
    def call(router: Router, *arguments: Any) -> Any:
        awake = router.awake
        result = original(router, *arguments)
        router.awake = awake
        return result

    return call


def _waking_only_itself(original: Callable[..., Any]) -> Callable[..., Any]:
    def add(router: Router, *arguments: Any) -> Any:
        component = original(router, *arguments)
        component.wakes = component.bit
        return component

    return add


_FOR_ENTRIES: Final = test_router.test_a_component_wakes_for_the_entries_that_concern_it

TURNS: Final = (
    of_test(
        "a followed command wakes nobody",
        (Router, "on_committed", _without_waking),
        _FOR_ENTRIES,
        kind=test_router.Follower,
    ),
    of_test(
        "an executed command wakes nobody",
        (Router, "_enter", _without_waking),
        test_router.test_a_component_wakes_for_a_command_that_it_executes,
    ),
    of_test(
        "a commit wakes no proposer",
        (Router, "after_commits", _without_waking),
        _FOR_ENTRIES,
        kind=test_router.Proposer,
    ),
    of_test(
        "a commit wakes no preparer",
        (
            Router,
            "on_proposed",
            lambda _: lambda router, preparers, write: [one.on_proposed(write) for one in preparers],
        ),
        _FOR_ENTRIES,
        kind=test_router.Preparer,
    ),
    of_test(
        "a deadline wakes nobody",
        (Router, "_wake_due", always(None)),
        test_wakeups.test_a_key_expires_without_another_event,
    ),
    of_test(
        "a component wakes none that it uses",
        (Router, "add", _waking_only_itself),
        test_router.test_a_component_wakes_with_those_that_use_it_even_through_a_third,
    ),
    of_test(
        "a component that polls falls asleep",
        (Router, "sleep", lambda _: lambda router: setattr(router, "awake", 0)),
        test_router.test_a_component_that_polls_stays_awake_on_a_follower,
    ),
    of_test(
        "short memory wakes nobody",
        (MemoryLimiter, "has_pressure_changed", always(False)),
        test_wakeups.test_a_message_that_takes_a_node_above_its_limit_evicts,
    ),
    of_test(
        "eviction sleeps while a snapshot arrives",
        (Eviction, "is_polling", lambda _: lambda eviction: eviction._memory_limiter.was_short),
        test_full_followers.test_cache_that_is_written_between_two_chunks_makes_room_for_the_snapshot,
    ),
    of_test(
        "a step of the clock wakes nobody",
        (plane, "_WAKE_AFTER_CLOCK_STEP_MS", lambda _: inf),
        test_router.test_a_step_of_the_clock_brings_the_deadlines_of_sleeping_components_forward,
    ),
)
