"""The rule for background work: a small step, its completion, and a rest in proportion."""

from math import inf

import pytest

from gimmal.timing.pace import HURRIED_STEPS, ITEMS_PER_S_MIN, REST, STEP_ITEMS, Pace

LONGEST_S = STEP_ITEMS / ITEMS_PER_S_MIN


def work_now(pace: Pace, now_s: float, *, hurries: bool = False) -> int:
    """Do as many single items as the pace allows at one time, and return their number."""
    count = 0
    while pace.ready_at_s(hurries=hurries) <= now_s:
        pace.on_work(1, now_s)
        count += 1
    return count


@pytest.mark.parametrize("took_s", [0.001, 0.004])
def test_the_rest_is_in_proportion_to_the_duration_of_the_step(took_s: float) -> None:
    pace = Pace()
    for began_s in (10.0, 11.0):
        assert work_now(pace, began_s) == STEP_ITEMS
        assert work_now(pace, began_s + took_s) == 0, "the step is not complete"
        pace.on_complete(began_s + took_s)
        pace.on_complete(began_s + 2 * took_s)
        assert pace.ready_at_s() == pytest.approx(began_s + (1 + REST) * took_s)


@pytest.mark.parametrize("took_s", [LONGEST_S / 2, inf])
def test_slow_steps_do_not_stop_the_work(took_s: float) -> None:
    pace = Pace()
    work_now(pace, 0.0)
    pace.on_complete(took_s)
    assert work_now(pace, LONGEST_S) == STEP_ITEMS


def test_work_that_trickles_never_waits() -> None:
    pace = Pace()
    for number in range(10 * STEP_ITEMS):
        assert pace.ready_at_s() == -inf
        pace.on_work(1, number / 1_000)
    assert work_now(pace, 100.0) == STEP_ITEMS, "a quiet time is not saved up"


def test_work_that_hurries_takes_large_steps_and_waits_only_for_their_end() -> None:
    pace = Pace()
    assert work_now(pace, 0.0, hurries=True) == HURRIED_STEPS * STEP_ITEMS
    assert work_now(pace, 0.001, hurries=True) == 0
    pace.on_complete(0.001)
    assert work_now(pace, 0.001, hurries=True) == HURRIED_STEPS * STEP_ITEMS


def test_the_work_outruns_clients_that_add_to_it() -> None:
    pace = Pace()
    work_now(pace, 0.0)
    pace.on_added(10 * STEP_ITEMS)
    assert work_now(pace, 0.0) > 20 * STEP_ITEMS


def test_what_clients_have_added_before_the_work_was_due_does_not_count() -> None:
    pace = Pace()
    pace.on_added(10 * STEP_ITEMS)
    pace.on_caught_up()
    assert work_now(pace, 0.0) == STEP_ITEMS


def test_a_whole_step_may_be_small() -> None:
    assert work_now(Pace(has_whole_steps=True), 0.0) == 1
