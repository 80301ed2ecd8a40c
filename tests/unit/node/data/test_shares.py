"""The division of a node's memory limit among the leaders of its partitions."""

import random

import pytest
from hypothesis import given, strategies as st

from gimmal.node.data.eviction import share_of

SIZES = st.dictionaries(st.sampled_from("abcde"), st.integers(0, 60), min_size=1)


def test_a_leader_below_its_share_keeps_all_its_data() -> None:
    sizes, partitions = {"a": 700, "b": 100, "c": 700}, {"a": 341, "b": 342, "c": 341}
    assert [share_of(leader, 1_000, sizes, partitions) for leader in "abc"] == [450, 100, 450]
    assert [share_of(leader, 2_000, sizes, partitions) for leader in "abc"] == [700, 100, 700]


def test_a_leader_of_more_partitions_has_a_larger_share() -> None:
    assert share_of("a", 1_000, {"a": 900, "b": 900}, {"a": 768, "b": 256}) == 750


@given(SIZES, st.integers(0, 200), st.integers(1, 400), st.integers(1, 400))
def test_shares_add_up_to_the_limit(sizes: dict[str, int], limit: int, few: int, many: int) -> None:
    partitions = {leader: few if leader < "c" else many for leader in sizes}
    shares = {leader: share_of(leader, limit, sizes, partitions) for leader in sizes}
    assert sum(shares.values()) == min(limit, sum(sizes.values()))
    assert all(shares[leader] <= sizes[leader] for leader in sizes)


@pytest.mark.slow
@given(SIZES, st.integers(0, 200), st.randoms(use_true_random=False))
def test_leaders_evict_the_excess_once_even_with_outdated_data_of_each_other(
    sizes: dict[str, int], limit: int, rng: random.Random
) -> None:
    partitions, left = dict.fromkeys(sizes, 100), dict(sizes)
    for leader in rng.sample(sorted(sizes), len(sizes)):
        seen = {other: rng.choice((sizes[other], left[other])) for other in sizes} | {leader: left[leader]}
        left[leader] = share_of(leader, limit, seen, partitions)
    assert sum(left.values()) == min(limit, sum(sizes.values()))
