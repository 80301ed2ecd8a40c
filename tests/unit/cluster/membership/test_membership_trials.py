"""The membership trials, on a small scale: reproducible results, plausible measurements and the tables made of them."""

import pytest

from benchmarks.membership.__main__ import tables
from benchmarks.membership.trials import detection, stalls, traffic

pytestmark = pytest.mark.slow


def test_a_trial_repeats_from_its_seed_and_differs_with_it() -> None:
    assert detection(5, 0.05, 3, seed=1) == detection(5, 0.05, 3, seed=1) != detection(5, 0.05, 3, seed=2)
    assert traffic(5, 0.05, 20, 60, seed=1) == traffic(5, 0.05, 20, 60, seed=1) != traffic(5, 0.05, 20, 60, seed=2)


def test_a_failure_is_suspected_before_all_members_report_it() -> None:
    found = detection(5, 0.0, 10, seed=1)
    assert 0.2 < found["one accuser, p50, s"] < found["two accusers, p50, s"] < found["all nodes, p50, s"] < 10


def test_idle_traffic_is_two_pings_and_two_acknowledgements_a_second() -> None:
    found = traffic(5, 0.0, 0.0, 60.0, seed=1)
    assert [round(found[column], 1) for column in ("pings", "acks", "messages")] == [2.0, 2.0, 4.0]
    assert found["full exchange: messages"] > 0


def test_false_failure_reports_are_counted() -> None:
    short, long = stalls(5, 1.0, 600.0, seed=1), stalls(5, 15.0, 600.0, seed=1)
    assert short["false positives"] == 0 < short["refutations"]
    assert 0 < long["false positives"] <= long["stalls"]


def test_each_kind_of_trial_has_a_table() -> None:
    first, second = tables({"a-1": {"x": 1_000}, "a-2": {"x": 2}, "b-1": {"y": 0.5}})
    assert first.splitlines()[2:] == ["| a-1 | 1,000 |", "| a-2 | 2 |"]
    assert second.splitlines()[::2] == ["| trial | y |", "| b-1 | 0.50 |"]
