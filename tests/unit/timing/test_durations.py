"""Recent durations."""

import sys

from gimmal.timing.durations import RecentDurations


def test_only_the_last_durations_are_kept() -> None:
    durations = RecentDurations(3)
    for number in range(1, 9):
        durations.add(float(number))
        assert sorted(durations.values) == list(range(1, number + 1))[-3:]


def test_a_duration_keeps_no_object_in_the_heap() -> None:
    durations, blocks_before = RecentDurations(10_000), sys.getallocatedblocks()
    for number in range(10_000):
        durations.add(number / 7)
    assert sys.getallocatedblocks() - blocks_before < 5_000
