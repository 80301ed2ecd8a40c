"""A simulated clock that stands still does not go back. If it did, an expired lease would be valid again."""

import pytest

from tests.sim.cluster.clocks import HostClock


@pytest.mark.parametrize(
    ("stops", "lost_s"),
    [
        pytest.param([(10.0, 13.0), (15.0, 25.0)], 13.0, id="apart"),
        pytest.param([(10.0, 13.0), (11.0, 25.0)], 15.0, id="overlapping"),
        pytest.param([(11.0, 13.0), (10.0, 25.0)], 15.0, id="nested"),
    ],
)
def test_stops_lose_their_common_time_once(stops: list[tuple[float, float]], lost_s: float) -> None:
    clock = HostClock(100.0, 0, 1.0)
    assert sum(clock.stand_still(start, end) for start, end in stops) == lost_s
    assert clock.seconds(25.0) == 125.0 - lost_s


def test_a_change_of_the_rate_during_a_stop_counts_from_its_end() -> None:
    clock = HostClock(100.0, 0, 0.98)
    stopped_at_s = clock.seconds(10.0)
    clock.set_rate(24.0, 1.02)
    clock.stand_still(10.0, 25.0)
    assert clock.seconds(26.0) == pytest.approx(stopped_at_s + 1.02)
