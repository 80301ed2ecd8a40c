"""`Timers` behaves like a dict of times that is searched for its minimum, in bounded memory."""

from math import inf

import pytest
from hypothesis import given, strategies as st

from gimmal.node.leader import timers as module
from gimmal.node.leader.timers import Timers

STEPS = st.tuples(st.sampled_from(["set", "set_by", "cancel", "take_due"]), st.integers(0, 5), st.integers(0, 9))


@given(st.lists(STEPS, max_size=60), st.sampled_from([1, 4, 1_024]))
def test_timers_match_a_dict_of_times(steps: list[tuple[str, int, int]], sweep_from: int) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(module, "SWEEP_FROM", sweep_from)
        timers: Timers[int] = Timers()
        model: dict[int, int] = {}  # in the order of setting
        for action, key, at in steps:
            if action == "take_due":
                due = sorted([item for item in model.items() if item[1] <= at], key=lambda item: item[1])
                assert list(timers.take_due(at)) == due
                model = {key: time for key, time in model.items() if time > at}
            elif action == "cancel":
                timers.cancel(key)
                model.pop(key, None)
            else:
                getattr(timers, action)(key, at)
                if action == "set" or at < model.get(key, inf):
                    model.pop(key, None)
                    model[key] = at
            assert timers.next_at == min(model.values(), default=inf)


def test_timers_that_a_caller_has_not_taken_stay() -> None:
    timers: Timers[str] = Timers()
    timers.set("first", 1)
    timers.set("second", 2)
    assert next(timers.take_due(5)) == ("first", 1)
    assert list(timers.take_due(5)) == [("second", 2)]


def test_replaced_timers_behind_an_early_one_take_bounded_memory() -> None:
    timers: Timers[str] = Timers()
    timers.set("early", 0)
    for at in range(1, 10 * module.SWEEP_FROM):
        timers.set("moving", at)
    assert len(timers) <= module.SWEEP_FROM


def test_cancelled_timers_behind_an_early_one_are_freed() -> None:
    timers: Timers[int] = Timers()
    keys = range(10 * module.SWEEP_FROM)
    for key in keys:
        timers.set(key, key)
    for key in keys[1:]:
        timers.cancel(key)
    assert len(timers) <= 2 + module.SWEEP_FROM


def test_timers_that_are_not_needed_are_dropped_without_a_call() -> None:
    timers: Timers[int] = Timers(lambda key: key == 7)
    for key in range(10 * module.SWEEP_FROM):
        timers.set(key, key)
    assert len(timers) <= module.SWEEP_FROM
    assert timers.next_at == 7
