"""The plan of a bad week has all events, and each of its checks can fail."""

import math
from itertools import combinations, islice
from random import Random
from typing import Any

import pytest

from gimmal.store.collection import SMALL_MEMBERS_MAX
from gimmal.store.collection_table import UNPACKED_MAX
from gimmal.store.sorted_map import BLOCK_MAX
from gimmal.store.table.key_table import RECENT_MAX
from tests.integration.faults.week.checks import (
    COUNT_IN_BACKUP,
    STEADY_CALLS,
    Contents,
    Layout,
    Visit,
    violations_of_backup,
    violations_of_direct_reads,
    violations_of_order,
    violations_of_restore,
    violations_of_shelves,
    violations_of_week,
    violations_of_zones,
)
from tests.integration.faults.week.journal import FULL, LATE, OK, UNAVAILABLE, UNKNOWN, Entry
from tests.integration.faults.week.plan import (
    CRASH,
    KINDS,
    LONG_CRASH,
    RESTARTS,
    SHORTEST_WEEK_S,
    SLOW_DISK,
    WEEK_S,
    WORKERS_AWAY,
    Event,
    draw_plan,
)
from tests.integration.faults.week.shelves import CALLS_BY_SHELF, Model, first_calls

EVENTS = [Event(0, 20, WORKERS_AWAY), Event(10, 100, SLOW_DISK, "n2")]
NAMES = [str(second) for second in range(100)]
MEMBERS = [f"member-{second}" for second in range(100)]
INVOICES = {name: number for number, name in enumerate([*MEMBERS, "8", "7"], 1)}
CONTENTS = Contents(
    applied=dict.fromkeys(NAMES + MEMBERS, 1),
    receipt_by_id={"0-1": "7"},
    sessions=set(NAMES),
    mails=set(),
    invoice_by_name=INVOICES,
    apologies={"7 0-1": 1},
    members=len(MEMBERS),
    digest_by_shelf={"carts": "second"},
)
JOURNAL = [
    Entry("subscribed", "news"),
    *(Entry(kind, name, OK, int(name)) for name in NAMES for kind in (*STEADY_CALLS, "schedule", "heard", "mailed")),
    *(Entry("billed", name, OK, second, process=second // 10) for second, name in enumerate(MEMBERS)),
    *(Entry("shipped", name, OK, int(name)) for name in NAMES),
    Entry("group failed", "40", "caught", 40),
    Entry("group failed", "50", "raised", 49),
    *(Entry("compared", "replicas", OK, second) for second in range(20, 100, 10)),
    *[Entry("compared", "replicas", "in part", 20)] * 10,
    Entry("shelf has", "carts", "first", 10),
    Entry("shelf may have", "carts", "second", 20),
    Entry("shelf has", "carts", "second", 30),
    Entry("shelf read", "carts", OK, 35),
    Entry("shelf may have", "carts", "third", 40),
    Entry("killed", "worker", 1, 30),
    Entry("id of charge", "7", "0-1"),
    Entry("dead", "7 0-1", OK, 30),
    Entry("restored in order", "first", 1, 20),
    Entry("restored in order", "second", 40, 60),
    *[Entry("inquire", "during the backlog", LATE, 15)] * 10,
    Entry("offered", "during the backlog"),
    Entry("order", "refused", FULL, 15),
    Entry("order", "timed out", UNKNOWN, 30),
    Entry("holds lock", "first", 1),
    Entry("holds lock", "first", 1),
    Entry("alert", "GimmalMemoryNearlyFull", "n1", 15),
    Entry("alert", "GimmalWritesRefused", "n1", 15),
    Entry("alert", "GimmalSlowNode", "n2", 90),
    Entry("answer begins", "1 busy3", ("busy", 9), 1),
    Entry("answer ends", "1 busy3", OK, 2),
    Entry("answer begins", "1 quiet1", ("quiet", 5), 1),
    Entry("janitor", "sweeps", (10, 2)),
    Entry("janitor", "sweeps", (20, 2)),
    Entry("held", "stays"),
    Entry("held", "moves"),
    Entry("joined", "n4", OK, 40),
    Entry("leader of held", "stays", "n1"),
    Entry("leader of held", "moves", "n4", 100),
    Entry("rival got", "probe", OK, 100),
    Entry("ack of held", "stays"),
    Entry("ack of held", "moves", OK, 100),
]
ZONE_BY_NODE = {"n1": "z1", "n2": "z2", "n3": "z3", "n4": "z1"}
LAYOUT = Layout(ZONE_BY_NODE, ("n1", "n2", "n3"), [("n1", "n2", "n3"), ("n2", "n3", "n4")])


@pytest.mark.parametrize("duration_s", [SHORTEST_WEEK_S, 600, WEEK_S])
def test_a_plan_has_all_events_and_takes_one_node_away_at_a_time(duration_s: float) -> None:
    for seed in range(5):
        plan = draw_plan(seed, duration_s)
        assert set(KINDS) - {event.kind for event in plan} == ({LONG_CRASH} if duration_s < 600 else set())
        assert all(event.end_s <= duration_s and any(map(event.overlaps, plan)) for event in plan)
        absences = [event for event in plan if event.kind in (RESTARTS, CRASH, LONG_CRASH)]
        assert all(first.end_s <= second.start_s for first, second in combinations(absences, 2))


def test_the_seed_decides_the_order() -> None:
    first, again, other = (list(map(str, draw_plan(seed, WEEK_S))) for seed in (1, 1, 2))
    assert first == again != other


def test_a_good_week_has_no_violation() -> None:
    assert violations_of_week(JOURNAL, EVENTS, CONTENTS) == []
    assert violations_of_week([*JOURNAL, Entry("announce", "new"), Entry("heard", "", "gap")], EVENTS, CONTENTS) == []


@pytest.mark.parametrize(
    ("added", "expected"),
    [
        ([Entry("order", "new")], "no effect"),
        ([Entry("schedule", "new")], "no effect"),
        ([Entry("order", "7", UNAVAILABLE)], "refused jobs have had an effect"),
        ([Entry("id of charge", "8", "0-2")], "no result"),
        ([Entry("id of charge", "8", "0-1")], "that of another job"),
        ([Entry("inquire", "new", LATE, 50), Entry("offered", "new")] * 10, "too many"),
        ([Entry("inquire", "new", LATE, 15)], "never run"),
        ([Entry("billed", "member-100")], "long job have had no effect"),
        ([Entry("killed", "worker", process) for process in range(10)], "after a SIGTERM"),
        ([Entry("dead", "7 0-1")], "not followed by on_dead"),
        ([Entry("answer begins", "1 busy2", ("busy", 8), 1.5)], "limit of their tenant"),
        ([Entry("answer begins", "2 busy3", ("b", 1)), Entry("answer begins", "2 quiet1", ("q", 2))], "1 of 2 chats"),
        ([Entry("chat", "new", LATE, 15)], "never written"),
        ([Entry("chat", "new", "AssertionError('a stream has skipped or repeated a word')")], "unexpected errors"),
        ([Entry("ship", "new")], "task group have not ended"),
        ([Entry("mail", "new")], "RQ have not run"),
        ([Entry("login", "new")], "sessions are lost"),
        ([Entry("holds lock", "second", 2), Entry("holds lock", "first", 1)], "shared the lock"),
        ([Entry("janitor", "sweeps", (15, 3))], "beside their successors"),
        ([Entry("announce", "new")], "without a gap"),
        ([Entry("announce", "new"), Entry("announce", "next"), Entry("heard", "next")], "without a gap"),
        ([Entry("rendered", "popular")] * 100, "cache has missed"),
        ([Entry("heard", "7")], "twice"),
        ([Entry("login", "new", FULL, 15)], "should be room"),
        ([Entry("order", "new", FULL, 50)], "should be room"),
        ([Entry("restock", "new", "StaleLease()")], "unexpected errors"),
        ([Entry("login", "new", UNKNOWN)] * 10, "too many"),
        ([Entry("alert", "GimmalNoMajority", "", 15)], "without a cause"),
        ([Entry("alert", "GimmalSlowNode", "n1", 90)], "without a cause"),
        ([Entry("alert", "GimmalMemoryNearlyFull", "n1", 90)], "without a cause"),
        ([Entry("alert", "GimmalZonesAtRisk", "", 90)], "without a cause"),
        ([Entry("stale read", "shop.views:7 was 1 after 2")], "missed a confirmed write"),
        ([Entry("rival got", "moves")], "delivered again"),
        ([Entry("held", "new"), Entry("ack of held", "new", "StaleLease()")], "could not be acknowledged"),
        ([Entry("wrong on shelf", "carts:set:1")], "differed from their confirmed writes"),
        ([Entry("shelf has", "carts", "third", 50)], "do not have what was confirmed"),
        ([Entry("shelve", "carts", FULL, 15)], "should be room"),
        ([Entry("append", "carts", FULL, 50)], "should be room"),
        ([Entry("replicas differ", "7")], "replicas that differ"),
        ([Entry("resident MiB", "n1", 300)], "more than 256 MiB"),
    ],
)
def test_a_bad_entry_is_a_violation(added: list[Entry], expected: str) -> None:
    (violation,) = violations_of_week(JOURNAL + added, EVENTS, CONTENTS)
    assert expected in violation


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        (CONTENTS._replace(invoice_by_name=INVOICES | {"7": 101}), "101 after 101"),
        (CONTENTS._replace(invoice_by_name=INVOICES | {"7": 103}), "103 after 101"),
        (CONTENTS._replace(invoice_by_name=INVOICES | {"refused": 103}), "belong to no job"),
        (CONTENTS._replace(invoice_by_name={}), "have no invoice"),
        (CONTENTS._replace(applied=CONTENTS.applied | {"member-0": 2}), "more than once"),
        (CONTENTS._replace(members=None), "has not ended"),
        (CONTENTS._replace(members=101), "long job have had no effect"),
        (CONTENTS._replace(members=99), "no checkpoint"),
        (CONTENTS._replace(apologies={}), "not followed by on_dead"),
        (CONTENTS._replace(apologies={"7 0-1": 2}), "more often than they have died"),
        (CONTENTS._replace(apologies={"7 0-1": 1, "8 0-2": 1}), "more often than they have died"),
    ],
)
def test_bad_contents_are_a_violation_also_in_a_backup(contents: Contents, expected: str) -> None:
    (violation,) = violations_of_week(JOURNAL, EVENTS, contents)
    assert expected in violation
    assert violations_of_backup(JOURNAL, contents) == [violation]


@pytest.mark.parametrize(
    ("heard", "is_good"),
    [("11 12 13", True), ("10 11 12 13 14", True), ("12 13", False), ("11 12", False), ("11 12 12 13", False)],
)
def test_a_subscriber_that_comes_and_goes_needs_the_news_of_its_time(heard: str, is_good: bool) -> None:
    added = [
        *(Entry("announcing", name, OK, int(name) - 0.5) for name in NAMES),
        Entry("subscribed", "news", OK, 9.75, process=7),
        *(Entry("heard", name, OK, int(name), process=7) for name in heard.split()),
        Entry("leaving", "news", OK, 13.75, process=7),
    ]
    assert (violations_of_week(JOURNAL + added, EVENTS, CONTENTS) == []) == is_good


def test_a_subscriber_must_not_stay_silent_after_a_gap() -> None:
    added = [Entry("subscribed", "news", process=7), Entry("heard", "", "gap", 1, process=7)]
    (violation,) = violations_of_week(JOURNAL + added, EVENTS, CONTENTS)
    assert "subscriber 7 has heard nothing" in violation


@pytest.mark.parametrize(
    ("since_s", "allowed"),
    [(15, "first second third"), (25, "first second third"), (35, "second third"), (math.inf, "second")],
)
def test_a_shelf_has_its_confirmed_writes_and_in_a_backup_perhaps_later_ones(since_s: float, allowed: str) -> None:
    for digest in ("first", "second", "third", "damaged"):
        contents = CONTENTS._replace(digest_by_shelf={"carts": digest})
        assert (violations_of_shelves(JOURNAL, contents, since_s) == []) == (digest in allowed.split())


def test_the_shelves_are_large_enough_for_each_form_of_data() -> None:
    def filled(prefix: str) -> list[Any]:
        model = Model()
        for method, *arguments in islice(CALLS_BY_SHELF[prefix](prefix, Random(prefix), model), first_calls(prefix)):
            getattr(model, method)(*arguments)
        return list(model.contents().values())

    (ranking,), (stock,), (ledger,), carts, prices = map(filled, CALLS_BY_SHELF)
    assert min(map(len, (ranking, stock, ledger))) > 6 * BLOCK_MAX
    assert len(carts) > sum(len(cart) <= SMALL_MEMBERS_MAX for cart in carts) > max(10 * UNPACKED_MAX, RECENT_MAX)
    assert len(prices) > 4 * RECENT_MAX


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        pytest.param("a1 b1 a2", "b1 a1 b2", "", id="good"),
        pytest.param("a1 b1 a1", "b1 a1", "a with 1 for 2", id="let in after the deletion"),
        pytest.param("a1 b1", f"a1 b{1 - COUNT_IN_BACKUP}", "b with 1 for", id="let in during the load"),
        pytest.param("a1 b1", "a2 b1", "a with 1000002 for", id="a write applied twice"),
        pytest.param("a1 b1", "a1 b1 a1", "a with 1000001 for", id="a write lost to the load"),
        pytest.param("a1 b1", "", "both before and after", id="the old values kept"),
        pytest.param("", "a1 b1", "both before and after", id="not running before"),
    ],
)
def test_a_client_goes_from_the_old_data_to_the_whole_backup(old: str, new: str, expected: str) -> None:
    parts = ((0, old), (COUNT_IN_BACKUP, new))
    visits = [Visit(word[0], start + int(word[1:])) for start, words in parts for word in words.split()]
    assert [expected in violation for violation in violations_of_restore(visits)] == ([True] if expected else [])


def test_a_backup_with_a_write_needs_all_earlier_ones() -> None:
    assert not violations_of_order({0, 1, 2})
    assert violations_of_order({0, 2})
    assert violations_of_order(set())


@pytest.mark.parametrize(
    ("layout", "expected"),
    [
        (LAYOUT._replace(zone_by_node=ZONE_BY_NODE | {"n4": ""}), "nodes have no zone, such as n4"),
        (LAYOUT._replace(replicas=[*LAYOUT.replicas, ("n1", "n2", "n4")]), "such as 2 in z1 z1 z2"),
        (LAYOUT._replace(replicas=[("n1", "n2")]), "such as 0 in z1 z2"),
        (LAYOUT._replace(replicas=[tuple(ZONE_BY_NODE)]), "such as 0 in z1 z1 z2 z3"),
        (LAYOUT._replace(voters=("n1", "n3", "n4")), "zone z1 has 2 of 3 voters"),
    ],
)
def test_replicas_and_voters_have_to_be_spread_over_the_zones(layout: Layout, expected: str) -> None:
    assert violations_of_zones(LAYOUT) == []
    (violation,) = violations_of_zones(layout)
    assert expected in violation


@pytest.mark.parametrize(
    ("late", "checked", "expected"),
    [
        ({"n1": 5, "n4": 1}, [(0, 12), (12, 12), (12, 12)], []),
        ({"n1": 5, "n4": 0}, [(12, 12)], ["1 nodes have answered no direct read after the last event, such as n4"]),
        ({"n4": 5}, [(12, 12)], ["1 nodes have answered no direct read after the last event, such as n1"]),
        ({"n1": 5, "n4": 1}, [(0, 12), (5, 12)], ["only 5 of 24 checked reads were direct"]),
        ({"n1": 5, "n4": 1}, [], ["only 0 of 0 checked reads were direct"]),
    ],
)
def test_direct_reads_have_to_reach_each_node_and_to_be_checked(
    late: dict[str, int], checked: list[tuple[int, int]], expected: list[str]
) -> None:
    journal = [Entry("late direct reads", node, count) for node, count in late.items()]
    journal += [Entry("checked reads", "view", counts) for counts in checked]
    assert violations_of_direct_reads(journal, ["n1", "n4"]) == expected


@pytest.mark.parametrize("way", ["caught", "raised"])
def test_a_consumer_has_to_outlast_a_failed_task_group(way: str) -> None:
    journal = [one for one in JOURNAL if one.detail != way]
    last_job = [Entry("group failed", "last", way, 60, process=7), Entry("shipped", "last", OK, 61, process=7)]
    for added in ([], last_job):
        (violation,) = violations_of_week(journal + added, EVENTS, CONTENTS)
        assert f"had {way} the error" in violation


def test_a_week_without_a_death_is_a_violation() -> None:
    journal = [one for one in JOURNAL if one.kind != "dead"]
    assert violations_of_week(journal, EVENTS, CONTENTS._replace(apologies={})) == ["no job has died"]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("alert", "has not fired"),
        ("schedule", "stood still"),
        ("billed", "stood still"),
        ("killed", "after a kill"),
        ("restored in order", "no backup has a write"),
        ("compared", "only 1 comparisons"),
        ("shelf read", "never read"),
        ("shelve", "stood still"),
        ("joined", "has moved"),
        ("leader of held", "has moved"),
        ("ack of held", "could not be acknowledged"),
    ],
)
def test_silence_is_a_violation(kind: str, expected: str) -> None:
    (violation,) = violations_of_week([one for one in JOURNAL if one.kind != kind or one.at_s < 30], EVENTS, CONTENTS)
    assert expected in violation


def test_all_violations_of_a_backup_are_reported() -> None:
    restored = CONTENTS._replace(applied=CONTENTS.applied | {"7": 2}, sessions=set())
    twice, sessions, mails = violations_of_backup([*JOURNAL, Entry("mail", "new")], restored)
    assert "more than once" in twice
    assert "100 sessions" in sessions
    assert "RQ are missing" in mails
