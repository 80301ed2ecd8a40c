"""The failover benchmark finds gaps and lost writes, and reports missed targets."""

import threading
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.failover.__main__ import SCENARIOS, summarize
from benchmarks.failover.trial import Trial, Writer, longest_gap
from gimmal.errors import NoRoute


@pytest.mark.parametrize(
    ("times", "expected"),
    [([9, 11, 12, 21], 9), ([1, 2, 15, 16, 20], 13), ([10, 11], 9), ([], 10), ([10, 15, 20, 99], 5)],
)
def test_the_longest_gap_overlaps_the_period(times: list[float], expected: float) -> None:
    assert longest_gap(times, 10, 20) == expected


def test_a_failed_write_is_unknown_and_an_older_value_is_lost() -> None:
    stop = threading.Event()

    def set_(key: str, _value: str) -> None:
        if key.endswith(":1"):
            raise NoRoute("no leader")
        if key.endswith(":3"):
            stop.set()

    def read(keys: Sequence[str]) -> list[str | None]:
        return [{"{a}:0": "trial 7", "{a}:2": "trial 6"}.get(key) for key in keys]

    cluster: Any = SimpleNamespace(client=SimpleNamespace(set=set_), read=read)
    writer = Writer(cluster, "{a}", trial=7)
    writer.write(stop)
    assert (len(writer.keys), writer.unknown, writer.count_lost()) == (3, 1, 2)


def trial(gap_s: float, lost: int = 0) -> Trial:
    return Trial(gap_s, 0.0, 0.0, 100, 0, lost)


@pytest.mark.parametrize(
    ("trials", "cell"),
    [
        ([trial(1.0), trial(1.0), trial(2.4)], "met"),
        ([trial(1.0), trial(1.0), trial(2.6)], "**MISSED**"),
        ([trial(1.0), trial(1.6), trial(1.6)], "**MISSED**"),
        ([trial(1.0), trial(1.0, lost=1)], "**MISSED**"),
        ([trial(1.0), None], "**MISSED**"),
    ],
)
def test_targets_need_short_gaps_no_lost_write_and_recovery(trials: list[Trial | None], cell: str) -> None:
    assert summarize(SCENARIOS["kill"], trials)["met?"] == cell
    assert summarize(SCENARIOS["redis"], trials)["met?"] == "-"
