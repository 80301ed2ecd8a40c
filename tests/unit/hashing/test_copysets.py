"""Copysets: each leader has few followers, and what that costs in moves."""

import pytest

from gimmal.hashing import Assignment, Member, Ring, plan, planning
from gimmal.hashing.steps import run

PARTITIONS = 256


def equal(count: int, zones: str = "") -> list[Member]:
    return [Member(f"n{number}", zone=zones[number % len(zones)] if zones else "") for number in range(count)]


def followers(assignment: Assignment) -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for leader, *names in assignment.replicas:
        found.setdefault(leader, set()).update(names)
    return found


def scattered(members: list[Member]) -> Assignment:
    """Return a balanced assignment in which each partition follows its own order of the ring."""
    ring = run(Ring.building(members))
    walks = Assignment(tuple(ring.preference(partition)[:3] for partition in range(PARTITIONS)))
    return run(planning(members, PARTITIONS, 3, walks)).nearest


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, 3, 4, 5])
@pytest.mark.parametrize("count", [6, 9])
def test_the_followers_of_a_leader_are_its_next_members_on_the_ring(count: int, replicas: int) -> None:
    circle = [member.name for member in run(Ring.building(equal(count))).walk(0)] * 2
    expected = {name: {*circle[index + 1 : index + replicas]} for index, name in enumerate(circle[:count])}
    assert followers(plan(equal(count), PARTITIONS, replicas)) == expected


def test_equal_zones_leave_each_leader_one_follower_in_each_other_zone() -> None:
    assert {len(names) for names in followers(plan(equal(9, "abc"), PARTITIONS, 3)).values()} == {2}


@pytest.mark.slow
@pytest.mark.parametrize(
    "members", [equal(10, "abc"), equal(12, "aaabbc"), [Member(f"n{number}", 1 + number % 3) for number in range(9)]]
)
def test_unequal_members_have_at_most_half_the_followers_of_a_plain_ring(members: list[Member]) -> None:
    assert 2 * plan(members, PARTITIONS, 3).followers_per_leader() <= scattered(members).followers_per_leader()


@pytest.mark.slow
def test_a_cluster_that_grows_one_by_one_keeps_two_followers() -> None:
    assignment = plan(equal(3), PARTITIONS, 3)
    for count in range(4, 10):
        assignment = plan(equal(count), PARTITIONS, 3, assignment)
        assert assignment.followers_per_leader() == 2


@pytest.mark.slow
@pytest.mark.parametrize("count", [6, 12, 30])
def test_a_join_or_a_loss_moves_at_most_8_replicas_for_5_that_must_move(count: int) -> None:
    before = plan(equal(count), PARTITIONS, 3)
    losses = [equal(count)[:lost] + equal(count)[lost + 1 :] for lost in range(0, count, 3)]
    for members in (equal(count + 1), *losses):
        plans = run(planning(members, PARTITIONS, 3, before))
        assert 5 * plans.preferred.replicas_moved_from(before) <= 8 * plans.nearest.replicas_moved_from(before)
        assert plans.preferred.followers_per_leader() < 3


@pytest.mark.slow
def test_no_further_replica_moves_to_save_less_than_one_follower() -> None:
    plans = run(planning(equal(31), PARTITIONS, 3, plan(equal(30), PARTITIONS, 3)))
    assert plans.preferred is plans.nearest
    assert 2 < plans.preferred.followers_per_leader() < 3


@pytest.mark.slow
def test_leaders_return_to_their_copysets_if_no_replica_has_to_move() -> None:
    planned = plan(equal(8), PARTITIONS, 3)
    shifted = list(planned.replicas)
    circle = [member.name for member in run(Ring.building(equal(8))).walk(0)]
    for leader, successor in zip(circle, [*circle[1:], circle[0]], strict=True):
        number = next(number for number, names in enumerate(planned.replicas) if names[0] == leader)
        shifted[number] = tuple(sorted(shifted[number], key=lambda name: name != successor))
    assert Assignment(tuple(shifted)).partitions_led() == planned.partitions_led()
    assert plan(equal(8), PARTITIONS, 3, Assignment(tuple(shifted))) == planned


@pytest.mark.slow
def test_copysets_need_room_for_all_new_replicas_beside_the_old_ones() -> None:
    members = equal(6)
    before = scattered(members)
    grouped = plan(members, PARTITIONS, 3, before)
    assert grouped.followers_per_leader() == 2
    needed = before.replicas_held()["n0"] + grouped.replicas_added_since(before)["n0"]
    assert plan(members, PARTITIONS, 3, before, {"n0": needed}) == grouped
    assert plan(members, PARTITIONS, 3, before, {"n0": needed - 1}) == before
