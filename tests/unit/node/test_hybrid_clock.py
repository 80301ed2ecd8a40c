"""The hybrid clock of a leader advances evenly when the wall clock is set."""

import pytest

from gimmal.node.cluster_clock import HybridClock
from gimmal.types import Instant

START_MS = 1_000_000


def clock() -> HybridClock:
    return HybridClock(Instant(100.0, START_MS))


def test_it_returns_the_wall_time_while_both_clocks_agree() -> None:
    assert clock().read(Instant(101.0, START_MS + 1_003)) == Instant(101.0, START_MS + 1_003)


@pytest.mark.parametrize("jump_ms", [-3_600_000, -600_000, 600_000, 3_600_000])
def test_durations_hold_when_the_wall_clock_is_set(jump_ms: int) -> None:
    steady = clock()
    before = steady.read(Instant(100.0, START_MS)).unix_ms
    for second in range(1, 301):
        after = steady.read(Instant(100.0 + second, START_MS + second * 1000 + jump_ms)).unix_ms
    assert after - before == 300_000


def test_time_in_which_the_machine_was_suspended_has_passed() -> None:
    """The monotonic clock includes it."""
    assert clock().read(Instant(3_700.0, START_MS + 3_600_000)).unix_ms == START_MS + 3_600_000


def test_many_short_turns_add_up() -> None:
    steady = clock()
    steady.raise_to(5_000_000)
    for turn in range(10_000):
        steady.read(Instant(100.0 + turn / 10_000, START_MS))
    assert 5_000_999 <= steady.read(Instant(101.0, START_MS)).unix_ms <= 5_001_000


def test_it_approaches_the_wall_clock_from_both_sides() -> None:
    steady = clock()
    steady.raise_to(START_MS + 1_000)
    assert steady.read(Instant(150.0, START_MS + 50_000)).unix_ms == START_MS + 50_500
    assert steady.read(Instant(250.0, START_MS + 150_000)).unix_ms == START_MS + 150_000
    assert steady.read(Instant(300.0, START_MS + 201_000)).unix_ms == START_MS + 200_500
    assert steady.read(Instant(400.0, START_MS + 301_000)).unix_ms == START_MS + 301_000


def test_an_earlier_time_changes_nothing() -> None:
    steady = clock()
    steady.raise_to(1)
    assert steady.read(Instant(100.0, START_MS)).unix_ms == START_MS


def test_a_node_without_leaderships_adopts_a_later_time_at_once() -> None:
    steady = clock()
    steady.set(Instant(100.0, START_MS), START_MS - 600_000)
    assert steady.read(Instant(110.0, START_MS + 10_000)).unix_ms == START_MS - 590_000
