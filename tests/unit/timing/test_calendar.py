"""A time keeps its date when the offset changes, and a date leads back to its time."""

import pytest

from gimmal.timing.calendar import Calendar

FORTH_AND_BACK = Calendar().with_offset(100, 1_000).with_offset(200, -50)


def test_each_time_has_the_offset_of_its_moment() -> None:
    assert [FORTH_AND_BACK.date_of(time_ms) for time_ms in (99, 100, 199, 200)] == [99, 1_100, 1_199, 150]
    assert (FORTH_AND_BACK.offset_ms, FORTH_AND_BACK.changed_ms) == (-50, 200)


def test_a_date_that_was_skipped_has_the_time_of_the_step_and_a_repeated_one_the_later_time() -> None:
    assert [FORTH_AND_BACK.time_of(date_ms) for date_ms in (0, 99, 120, 150, 1_150)] == [0, 99, 100, 200, 1_200]


def test_only_the_latest_changes_are_kept() -> None:
    calendar = Calendar()
    for number in range(1, 101):
        calendar = calendar.with_offset(1_000 * number, number)
    assert Calendar.from_wire(calendar.changes) == calendar
    assert [calendar.date_of(time_ms) for time_ms in (0, 99_000, 100_000)] == [85, 99_099, 100_100]


@pytest.mark.parametrize("changes", [((1,),), ((-1, 0),), ((1, 2**62),), ((1, "2"),), ((1, 1),) * 17])
def test_malformed_changes_are_refused(changes: object) -> None:
    with pytest.raises(ValueError, match="malformed"):
        Calendar.from_wire(changes)
