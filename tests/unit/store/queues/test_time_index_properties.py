"""The timetable of delayed and expiring messages against a dict that is searched from end to end."""

import pytest
from hypothesis import given, strategies as st

from gimmal.store.queues import time_index
from gimmal.store.queues.time_index import TimeIndex

pytestmark = pytest.mark.slow

NUMBERS, TIMES = st.integers(1, 30), st.integers(0, 12)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), NUMBERS, TIMES),
        st.tuples(st.just("remove"), NUMBERS, TIMES),
        st.tuples(st.just("take"), st.integers(1, 9), TIMES),
    ),
    max_size=60,
)


@pytest.fixture(autouse=True, scope="module")
def _small_blocks() -> object:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_index, "_BLOCK_MAX", 3)
        yield


@pytest.mark.source_only
@given(STEPS)
def test_counts_equal_a_recount(steps: list[tuple[str, int, int]]) -> None:
    table, times = TimeIndex(), dict[int, int]()
    for action, number, at_ms in steps:
        if action == "add" and number not in times:
            table.add(number, at_ms)
            times[number] = at_ms
        elif action == "remove":
            assert table.remove(number) is (times.pop(number, None) is not None)
        elif action == "take":
            due = sorted((due_ms, one) for one, due_ms in times.items() if due_ms <= at_ms)[:number]
            assert table.take(at_ms, number) == [one for _, one in due]
            for _, one in due:
                del times[one]
        assert {number: table.time_of(number) for number in table} == times
        assert (len(table), table.next_ms) == (len(times), min(times.values(), default=None))
        for now_ms in range(-1, 14):
            due_numbers = [one for one, due_ms in times.items() if due_ms <= now_ms]
            assert table.due_count(now_ms) == len(due_numbers)
            assert table.oldest_due(now_ms) == min(due_numbers, default=0)
    assert sorted(filter(None, table.free())) == sorted(times)
    assert (len(table), table.next_ms) == (0, None)
