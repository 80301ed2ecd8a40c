"""Placement: zones first, bounded loads, and the fewest moves of the nearest plan. `test_copysets` has the other.

What is allowed and what is the least is computed here a second time, by other means than the code's: shares
by bisection, the least number of moves as a lower bound from counts alone, and for tiny clusters by trying
every assignment there is.
"""

import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from fractions import Fraction
from functools import partial
from itertools import combinations, product
from math import ceil, floor
from typing import Any

import pytest
from hypothesis import given, strategies as st

from gimmal.hashing import Assignment, Member, Plans, plan, planning
from gimmal.hashing.leaders import choose_leaders
from gimmal.hashing.steps import run

shapes = st.tuples(st.integers(1, 4), st.sampled_from(["", "a", "b", "c", "d"]))  # weight, zone
clusters = st.lists(shapes, min_size=1, max_size=10).map(
    lambda shapes: [Member(f"n{number}", *shape) for number, shape in enumerate(shapes)]
)
partition_counts = st.integers(0, 6).map(lambda exponent: 1 << exponent)


# --- What is allowed, computed another way ---


def zone_limits(members: Sequence[Member], copies: int) -> dict[str, tuple[int, int]]:
    """Deal the copies of one partition to the zones, always to one that has fewest: the even spread."""
    dealt = {member.zone: 0 for member in members}
    sizes = {zone: sum(member.zone == zone for member in members) for zone in dealt}
    for _ in range(min(copies, len(members))):
        zone = min((zone for zone in dealt if dealt[zone] < sizes[zone]), key=lambda zone: dealt[zone])
        dealt[zone] += 1
    top = max(dealt.values())
    return {zone: (min(size, top - 1), min(size, top)) for zone, size in sizes.items()}


def level_holding(total: float, content: Callable[[float], float], top: float) -> float:
    """Return the level at which a vessel holds `total`, by bisection."""
    low, high = 0.0, top
    for _ in range(90):
        middle = (low + high) / 2
        low, high = (middle, high) if content(middle) < total else (low, middle)
    return high


def fair_copies(members: Sequence[Member], partitions: int, copies: int) -> dict[str, Fraction]:
    """Return each member's fair number of copies: by weight, as far as zones and members have room."""
    limits = zone_limits(members, copies)
    weights = {zone: [member.weight for member in members if member.zone == zone] for zone in limits}
    top = float(partitions * sum(member.weight for member in members))

    def inside(zone: str, level: float) -> float:
        return sum(min(float(partitions), level * weight) for weight in weights[zone])

    def bounded(zone: str, level: float) -> float:
        least, most = limits[zone]
        return min(max(inside(zone, level), least * partitions), most * partitions)

    def everywhere(level: float) -> float:
        return sum(bounded(zone, level) for zone in limits)

    total = partitions * min(copies, len(members))
    common = level_holding(total, everywhere, top)
    levels = {zone: level_holding(bounded(zone, common), partial(inside, zone), top) for zone in limits}
    fair = {}
    for member in members:
        exact = Fraction(min(float(partitions), levels[member.zone] * member.weight))
        fair[member.name] = exact.limit_denominator(20 * len(members) * len(members))
    assert sum(fair.values()) == total
    return fair


def least_moves(before: Assignment, members: Sequence[Member], copies: int) -> int:
    """Return a number of new copies below which no balanced assignment can be reached, from counts alone."""
    limits = zone_limits(members, copies)
    fair = fair_copies(members, before.partitions, copies)
    zone_of = {member.name: member.zone for member in members}
    had = before.replicas_held()

    # What members and zones must receive, and what must move since nobody may keep it.
    must_receive = all_may_stay = 0
    lacks = {}
    for zone in limits:
        names = [name for name in zone_of if zone_of[name] == zone]
        share = floor(sum(fair[name] for name in names))
        to_members = sum(max(0, floor(fair[name]) - had.get(name, 0)) for name in names)
        may_stay = sum(min(had.get(name, 0), ceil(fair[name])) for name in names)
        must_receive += max(to_members, share - may_stay)
        all_may_stay += may_stay
        lacks[zone] = share - sum(had.get(name, 0) for name in names)

    # Every copy that is gone is replaced in its own partition. What a zone lacks beyond the gaps it may fill,
    # it gets only where a copy that could have stayed makes room: one more move each.
    gaps = 0
    fillable = dict.fromkeys(limits, 0)
    for names_before in before.replicas:
        zones = [zone_of[name] for name in names_before if name in zone_of]
        gaps_here = max(0, min(copies, len(members)) - len(zones))
        gaps += gaps_here
        for zone, (_, most) in limits.items():
            fillable[zone] += max(0, min(gaps_here, most - zones.count(zone)))
    with_room_made = gaps + sum(max(0, lacks[zone] - fillable[zone]) for zone in limits)

    total = before.partitions * min(copies, len(members))
    return max(must_receive, total - all_may_stay, with_room_made)


def assert_moves_are_the_fewest(before: Assignment, after: Assignment, members: Sequence[Member], copies: int) -> None:
    """No chain of exchanges that keeps all the rules takes back a move: the flow has no negative cycle."""
    limits = zone_limits(members, copies)
    fair = fair_copies(members, before.partitions, copies)
    zone_of = {member.name: member.zone for member in members}
    held = dict.fromkeys(zone_of, 0) | after.replicas_held()
    arcs: list[tuple[object, object, int]] = []

    def add(tail: object, head: object, flow: int, bounds: tuple[int, int], cost: int = 0) -> None:
        if flow < bounds[1]:
            arcs.append((tail, head, cost))
        if flow > bounds[0]:
            arcs.append((head, tail, -cost))

    for partition, names in enumerate(after.replicas):
        for zone, bounds in limits.items():
            add(partition, (partition, zone), [zone_of[name] for name in names].count(zone), bounds)
        for name, zone in zone_of.items():
            add((partition, zone), name, name in names, (0, 1), name not in before.replicas[partition])
    for zone in limits:
        inside = [name for name in zone_of if zone_of[name] == zone]
        for name in inside:
            add(name, ("zone", zone), held[name], (floor(fair[name]), ceil(fair[name])))
        share = sum(fair[name] for name in inside)
        add(("zone", zone), "all", sum(held[name] for name in inside), (floor(share), ceil(share)))

    distance: dict[object, int] = {end: 0 for arc in arcs for end in arc[:2]}
    lowest = -after.replicas_moved_from(before)  # what a path that meets no vertex twice can cost
    changed = True
    while changed:
        changed = False
        for tail, head, cost in arcs:
            if distance[tail] + cost < distance[head]:
                distance[head] = distance[tail] + cost
                changed = True
                assert distance[head] >= lowest, "fewer moves would do"


# --- What every plan must be ---


def nearest_plan(members: Sequence[Member], copies: int, before: Assignment) -> Assignment:
    return run(planning(members, before.partitions, copies, before)).nearest


def assert_copies_are_right(assignment: Assignment, members: Sequence[Member], copies: int) -> None:
    limits = zone_limits(members, copies)
    zone_of = {member.name: member.zone for member in members}
    for names in assignment.replicas:
        assert len(names) == min(copies, len(members))
        assert len(set(names)) == len(names), f"two copies on one member: {names}"
        zones = [zone_of[name] for name in names]
        for zone, (least, most) in limits.items():
            assert least <= zones.count(zone) <= most, f"uneven over zones: {zones}"
    held = assignment.replicas_held()
    fair = fair_copies(members, assignment.partitions, copies)
    for name, share in fair.items():
        assert floor(share) <= held.get(name, 0) <= ceil(share), f"{name} holds {held.get(name)} for {share}"
    for zone in limits:
        in_zone = sum(held.get(name, 0) for name in zone_of if zone_of[name] == zone)
        share = sum((fair[name] for name in zone_of if zone_of[name] == zone), Fraction(0))
        assert floor(share) <= in_zone <= ceil(share), f"zone {zone!r} holds {in_zone} for {share}"


def assert_leaders_are_right(assignment: Assignment, members: Sequence[Member]) -> None:
    """Nobody carries so much more than another that a chain of hand-overs would make it more even."""
    weight = {member.name: member.weight for member in members}
    led = dict.fromkeys(weight, 0) | assignment.partitions_led()
    hands_to: dict[str, dict[str, None]] = {name: {} for name in weight}
    for leader, *followers in assignment.replicas:
        hands_to[leader].update(dict.fromkeys(followers))
    for name, own_weight in weight.items():
        reached = {name: None}
        pending = [name]
        while pending:
            follows = [other for other in hands_to[pending.pop()] if other not in reached]
            reached.update(dict.fromkeys(follows))
            pending += follows
        for other in reached:
            after_one_less = Fraction(led[name] - 1, own_weight)
            after_one_more = Fraction(led[other] + 1, weight[other])
            assert after_one_less < after_one_more, f"{name} leads {led[name]} and {other} {led[other]}"


def assert_leaders_have_their_share(assignment: Assignment, members: Sequence[Member]) -> None:
    led = assignment.partitions_led()
    total = sum(member.weight for member in members)
    for member in members:
        share = Fraction(assignment.partitions * member.weight, total)
        assert floor(share) <= led.get(member.name, 0) <= ceil(share), member


# --- Any small cluster ---


@pytest.mark.slow
@given(clusters, partition_counts, st.integers(1, 5))
def test_new_plan(members: list[Member], partitions: int, copies: int) -> None:
    assignment = plan(members, partitions, copies)
    assert assignment.partitions == partitions
    assert_copies_are_right(assignment, members, copies)
    assert_leaders_are_right(assignment, members)
    assert plan(members, partitions, copies, assignment) == assignment
    assert plan(members[::-1], partitions, copies) == assignment


@pytest.mark.slow
@given(clusters, clusters, partition_counts, st.integers(1, 5), st.integers(1, 5))
def test_plan_after_any_change(
    old: list[Member], new: list[Member], partitions: int, copies_before: int, copies: int
) -> None:
    """Members come, go, and change weight and zone; the number of copies changes: all at once."""
    before = plan(old, partitions, copies_before)
    plans = run(planning(new, partitions, copies, before))
    for after in (plans.preferred, plans.nearest):
        assert_copies_are_right(after, new, copies)
        assert_leaders_are_right(after, new)
        assert after.replicas_moved_from(before) >= least_moves(before, new, copies)
    assert_moves_are_the_fewest(before, plans.nearest, new, copies)
    assert plan(new, partitions, copies, plans.preferred) == plans.preferred
    assert nearest_plan(new, copies, plans.nearest) == plans.nearest


@pytest.mark.slow
@given(st.lists(st.lists(st.integers(0, 6), min_size=3, max_size=3, unique=True), min_size=8, max_size=8))
def test_plan_from_an_assignment_nobody_planned(replicas: list[list[int]]) -> None:
    """Three members may hold most of the partitions among themselves, and lead none or all of them."""
    members = [Member(f"n{number}", 1 + number % 3, "xyz"[number % 3]) for number in range(7)]
    before = Assignment(tuple(tuple(f"n{number}" for number in numbers) for numbers in replicas))
    after = plan(members, 8, 3, before)
    assert_copies_are_right(after, members, 3)
    assert_leaders_are_right(after, members)
    assert_moves_are_the_fewest(before, nearest_plan(members, 3, before), members, 3)
    assert plan(members, 8, 3, after) == after


@pytest.mark.slow
@given(
    st.lists(st.lists(st.integers(0, 4), min_size=1, max_size=3, unique=True), min_size=6, max_size=6),
    st.lists(st.integers(1, 3), min_size=5, max_size=5),
    st.integers(0, 4),
)
def test_leaders_over_holders_nobody_planned(numbers: list[list[int]], weight_list: list[int], old_leader: int) -> None:
    """Holders may force leaders: as few as can be lead outside their shares, then as few as can be change."""
    weights = {f"n{number}": weight for number, weight in enumerate(weight_list)}
    holders = [[f"n{number}" for number in row] for row in numbers]
    before = [[f"n{(old_leader + partition) % 7}"] for partition in range(6)]
    shares = {name: Fraction(6 * weight, sum(weight_list)) for name, weight in weights.items()}

    def cost(leaders: Sequence[str]) -> tuple[int, int]:
        outside = 0
        for name, share in shares.items():
            led = leaders.count(name)
            outside += max(0, led - ceil(share)) + max(0, floor(share) - led)
        return outside, sum(leader != old for leader, (old,) in zip(leaders, before, strict=True))

    leaders = run(choose_leaders(shares, holders, before))
    assert all(leader in names for leader, names in zip(leaders, holders, strict=True))
    assert cost(leaders) == min(cost(choice) for choice in product(*holders))


@pytest.mark.slow
def test_planning_yields_within_each_phase() -> None:
    """An event loop plans between other work: one step visits about a thousand arcs, not all of them."""
    members = [Member(f"n{number}", 20) for number in range(10)]
    before = plan(members[1:], 256, 3)
    steps: Any = planning(members, 256, 3, before)
    phases = set()
    for _ in steps:
        inner = steps
        while inner.gi_yieldfrom is not None:
            inner = inner.gi_yieldfrom
        phases.add(inner.__name__)
    assert {"planning", "_virtual_nodes", "place_replicas", "assign_copysets", "_extend_prices", "_push_from"} <= phases


# --- Tiny clusters: every assignment there is ---


TINY = [
    ([(1, ""), (1, ""), (1, "")], [(1, ""), (1, ""), (1, ""), (1, "")], 4, 2),
    ([(1, ""), (1, ""), (1, ""), (1, "")], [(1, ""), (1, ""), (1, "")], 4, 2),
    ([(1, "a"), (1, "b"), (1, "c")], [(1, "a"), (1, "b"), (1, "c"), (1, "c")], 4, 3),
    ([(1, "a"), (1, "a"), (1, "b"), (1, "b")], [(1, "a"), (1, "a"), (1, "b"), (1, "b"), (1, "c")], 4, 2),
    ([(1, "a"), (1, "b")], [(2, "a"), (1, "b"), (1, "b"), (3, "b")], 4, 2),
    ([(3, ""), (1, ""), (1, "")], [(1, ""), (3, ""), (1, ""), (2, "")], 4, 2),
    ([(1, "a"), (1, "a"), (1, "b")], [(1, "a"), (1, "a"), (1, "b"), (1, "b")], 4, 3),
    ([(1, ""), (1, ""), (1, ""), (1, "")], [(1, ""), (1, "x"), (1, "x"), (1, "y")], 4, 2),
    ([(4, "a"), (1, "a"), (1, "b"), (1, "b")], [(4, "a"), (1, "a"), (1, "b"), (1, "b"), (1, "a")], 4, 4),
]


@pytest.mark.parametrize(("old_shapes", "new_shapes", "partitions", "copies"), TINY)
def test_moves_are_the_fewest_of_all_assignments(
    old_shapes: list[tuple[int, str]], new_shapes: list[tuple[int, str]], partitions: int, copies: int
) -> None:
    old = [Member(f"n{number}", *shape) for number, shape in enumerate(old_shapes)]
    new = [Member(f"n{number}", *shape) for number, shape in enumerate(new_shapes)]
    before = plan(old, partitions, copies)
    limits = zone_limits(new, copies)
    fair = fair_copies(new, partitions, copies)

    def zones_allow(chosen: Sequence[Member]) -> bool:
        zones = [member.zone for member in chosen]
        return all(least <= zones.count(zone) <= most for zone, (least, most) in limits.items())

    sets = [tuple(m.name for m in chosen) for chosen in combinations(new, copies) if zones_allow(chosen)]

    def balanced(choice: Iterable[tuple[str, ...]]) -> bool:
        held = [name for names in choice for name in names]
        return all(floor(share) <= held.count(name) <= ceil(share) for name, share in fair.items())

    def moves(choice: Iterable[tuple[str, ...]]) -> int:
        return sum(name not in old for old, names in zip(before.replicas, choice, strict=True) for name in names)

    fewest = min(moves(choice) for choice in product(sets, repeat=partitions) if balanced(choice))
    after = nearest_plan(new, copies, before)
    assert after.replicas_moved_from(before) == fewest
    assert fewest >= least_moves(before, new, copies)

    def shared_by_weight(leaders: Sequence[str]) -> bool:
        total = sum(member.weight for member in new)
        shares = {member.name: Fraction(partitions * member.weight, total) for member in new}
        return all(floor(share) <= leaders.count(name) <= ceil(share) for name, share in shares.items())

    def hand_overs(leaders: Sequence[str]) -> int:
        return sum(old[0] != leader for old, leader in zip(before.replicas, leaders, strict=True))

    choices = [leaders for leaders in product(*after.replicas) if shared_by_weight(leaders)]
    assert choices, "the case should allow balanced leaders"
    chosen = tuple(names[0] for names in after.replicas)
    assert hand_overs(chosen) == min(hand_overs(leaders) for leaders in choices)


# --- Full-size clusters ---


def shape_of(scenario: str, number: int) -> Member:
    name = f"node-{number:03}"
    match scenario:
        case "no zones":
            return Member(name)
        case "equal zones":
            return Member(name, zone="abc"[number % 3])
        case "each its zone":
            return Member(name, zone=name)
        case "two zones":
            return Member(name, zone="ab"[number % 2])
        case "unequal zones":
            return Member(name, zone="aaabbc"[number % 6])
        case "five unequal zones":
            return Member(name, zone="aaaabbcde"[number % 9])
        case "weights":
            return Member(name, weight=(1, 2, 4)[number % 3])
        case _:
            return Member(name, weight=(1, 4, 2, 1)[number % 4], zone="aaaabbcde"[number % 9])


ZONES = ["no zones", "equal zones", "each its zone", "two zones", "unequal zones", "five unequal zones"]
WEIGHTS = ["weights", "zones and weights"]
SIZES = [(scenario, count) for count in (3, 10, 30) for scenario in ZONES + WEIGHTS]
LARGE = ["no zones", "zones and weights"]  # the others only take time


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "count"), SIZES + [(scenario, 100) for scenario in LARGE])
def test_full_size(scenario: str, count: int) -> None:
    members = [shape_of(scenario, number) for number in range(count)]
    founded = plan(members, 1024, 3)
    assert count == 100 or plan(members, 1024, 3, founded) == founded  # at 100 for want of time
    joined = [*members, shape_of(scenario, count)]
    left = members[: count // 2] + members[count // 2 + 1 :]
    for now in (members, joined, left):
        plans = Plans(founded, founded, {}) if now is members else run(planning(now, 1024, 3, founded))
        after = plans.preferred
        assert_copies_are_right(after, now, 3)
        assert_leaders_have_their_share(after, now)
        if scenario in ("no zones", "each its zone"):
            for counts in (after.replicas_held(), after.partitions_led()):
                assert max(counts.values()) - min(counts.values()) <= 1
        moved, least = plans.nearest.replicas_moved_from(founded), least_moves(founded, now, 3)
        assert least <= moved <= 1.05 * least


@pytest.mark.slow
def test_moves_stay_the_fewest_over_a_long_life() -> None:
    """Thirty joins and leaves, one on top of the other: nothing wears out."""
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")  # shown when the test fails
    rng = random.Random(seed)
    members = [shape_of("zones and weights", number) for number in range(12)]
    current = plan(members, 64, 3)
    for number in range(12, 42):
        if rng.random() < 0.5 or len(members) < 6:
            members.append(shape_of("zones and weights", number))
        else:
            members.pop(rng.randrange(len(members)))
        after = plan(members, 64, 3, current)
        assert_copies_are_right(after, members, 3)
        assert_leaders_are_right(after, members)
        assert_moves_are_the_fewest(current, nearest_plan(members, 3, current), members, 3)
        current = after


# --- The rest of the contract ---


def test_a_change_of_weight_moves_leaders_without_moving_data() -> None:
    """With as many members as copies everyone holds everything, so only roles can follow the weights."""
    before = plan([Member("a"), Member("b"), Member("c")], 64, 3)
    after = plan([Member("a", 2), Member("b"), Member("c")], 64, 3, before)
    assert after.replicas_moved_from(before) == 0
    assert after.partitions_led() == {"a": 32, "b": 16, "c": 16}
    for old, new in zip(before.replicas, after.replicas, strict=True):
        assert set(old) == set(new)
        assert new[0] in (old[0], "a")


@pytest.mark.slow
def test_a_join_takes_copies_from_followers() -> None:
    members = [Member(f"node-{number}") for number in range(10)]
    before = plan(members, 256, 3)
    after = nearest_plan([*members, Member("new")], 3, before)
    assert after.replicas_held()["new"] == 69
    assert all(before.leader(partition) in names for partition, names in enumerate(after.replicas))


@pytest.mark.slow
def test_plan_is_the_same_in_every_process() -> None:
    script = (
        "from gimmal.hashing import Member, plan\n"
        "members = [Member(f'n{i}', 1 + i % 3, 'abcd'[i % 4]) for i in range(11)]\n"
        "first = plan(members, 128, 3)\n"
        "print(first, plan(members[1:], 128, 3, first))\n"
    )
    outputs = [
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1]
    assert "Assignment(replicas=(('n" in outputs[0]


def test_changes_between_assignments() -> None:
    before = Assignment((("a", "b"), ("b", "c"), ("a", "b", "c"), ("c", "a")))
    after = Assignment((("a", "b"), ("c", "b"), ("a", "c", "b"), ("d", "a")))
    assert after.replicas_added_since(before) == {"d": 1}
    assert after.replicas_moved_from(before) == 1
    assert after.replicas_held() == {"a": 3, "b": 3, "c": 2, "d": 1}
    assert after.partitions_led() == {"a": 2, "c": 1, "d": 1}
    assert after.leader(3) == "d"


def test_bad_arguments_are_refused() -> None:
    members = [Member("a"), Member("b")]
    with pytest.raises(ValueError, match="power of two"):
        plan(members, 1000, 3)
    with pytest.raises(ValueError, match="at least one replica, not 0"):
        plan(members, 16, 0)
    with pytest.raises(ValueError, match="at least one member"):
        plan([], 16, 1)
    with pytest.raises(ValueError, match="share the name 'a'"):
        plan([*members, Member("a")], 16, 1)
    with pytest.raises(ValueError, match="cannot plan 16 partitions from an assignment of 8"):
        plan(members, 16, 2, plan(members, 8, 2))
    with pytest.raises(ValueError, match="cannot compare 16 partitions with 8"):
        plan(members, 16, 2).replicas_added_since(plan(members, 8, 2))
    for names in ((), ("a", "a")):
        with pytest.raises(ValueError, match="partition 1 needs"):
            Assignment((("a",), names))
