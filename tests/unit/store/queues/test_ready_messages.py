"""`ReadyMessages` behaves like a set that is searched for the next message, and never examines all of them."""

import pytest
from hypothesis import given, strategies as st

from gimmal.store.queues import ordering
from gimmal.store.queues.ordering import MessageGroups, NumberSet, ReadyMessages, ready_numbers

STEPS = st.tuples(st.sampled_from(["add", "add", "add", "remove", "take"]), st.integers(1, 30))


def priority_of(number: int) -> int:
    return (0, 0, 0, 2, 9)[number % 5]


@pytest.mark.slow
@pytest.mark.source_only
@given(st.lists(STEPS, max_size=80))
def test_ready_messages_match_a_set(steps: list[tuple[str, int]]) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(ordering, "_BLOCK_MAX", 3)
        ready, model = ReadyMessages(), set[int]()
        for action, number in steps:
            frozen, before = ready.freeze(), sorted(model)
            if action == "take":
                expected = min(model, key=lambda one: (-priority_of(one), one), default=0)
                assert ready.take() == expected
                model.discard(expected)
            elif action == "remove":
                assert ready.remove(number, priority_of(number)) is (number in model)
                model.discard(number)
            elif number not in model:
                ready.add(number, priority_of(number))
                model.add(number)
            assert (len(ready), sorted(ready), ready.oldest()) == (len(model), sorted(model), min(model, default=0))
            assert list(ready_numbers(frozen)) == before


@pytest.mark.parametrize("order", [1, -1])
def test_a_removal_moves_few_numbers_also_in_a_long_queue(order: int) -> None:
    ready = ReadyMessages()
    for number in range(1, 20_000)[::order]:
        ready.add(number, 0)
    (blocks,) = ready.freeze()
    assert max(map(len, blocks)) <= 1_000, "a removal shifts the rest of its block, so expiry would be quadratic"


@pytest.mark.source_only
@pytest.mark.parametrize("per_key", [2, 500])
def test_the_oldest_message_behind_a_group_key_is_found_without_a_search(per_key: int) -> None:
    compared: list[int] = []

    class Number(int):
        def __lt__(self, other: int) -> bool:
            compared.append(other)
            return int(self) < int(other)

    message_groups = MessageGroups()
    for number in range(1_000, 2_000):
        message_groups.add(b"%d" % (number // per_key), Number(number))
    compared.clear()
    assert message_groups.oldest_waiting() == 1_001
    assert len(compared) < 20


@pytest.mark.slow
@given(st.lists(st.sampled_from([1, 2, 63, 64, 255, 256, 257, 512, 1_000, 2**62 + 255]), max_size=30))
def test_a_number_set_matches_a_set(toggled: list[int]) -> None:
    numbers, model = NumberSet(), set[int]()
    for number in toggled:
        frozen, before = numbers.freeze(), sorted(model)
        assert numbers.has(number) is (number in model)
        (numbers.remove if number in model else numbers.add)(number)
        model ^= {number}
        assert (numbers.lowest(), list(ready_numbers([frozen]))) == (min(model, default=0), before)
    assert sorted(numbers.free()) == sorted(model)
