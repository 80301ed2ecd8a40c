"""How a node fetches a newer table: once, from a node that has it, and never an older one."""

import random
from typing import Any

import pytest

from gimmal.cluster.table_sync import TableSync
from gimmal.errors import RemoteProtocolError
from gimmal.wire.peer_messages import BLANK, FetchRows, Rows
from tests.harness.cluster.meta_states import CLUSTER, Meta

META = Meta()
OLD = META.table
META.fence("a")
NEW = META.table
META.unfence("a")
NEWEST = META.table


def tracking_with(table: object = OLD) -> TableSync:
    tracking = TableSync(random.Random(3))
    if table is not None:
        tracking.adopt(OLD)
    return tracking


def take(tracking: TableSync, tree: Any, source: str = "b:1", cluster: bytes = CLUSTER) -> bool:
    """Request rows from b, and receive a reply."""
    tracking.on_heard(99, "b:1", 5.0)
    tracking.tick(9.0)
    tracking.drain()
    return tracking.on_rows(Rows(*BLANK, tree), source, cluster)


def fetched(tracking: TableSync, now: float) -> list[tuple[str, int]]:
    """Return the node that is asked until then, and the version in the request."""
    tracking.tick(now)
    return [(to, message.since) for to, message in tracking.drain() if isinstance(message, FetchRows)]


def test_a_newer_table_is_fetched_once_after_a_short_delay() -> None:
    tracking = tracking_with()
    for _ in range(100):
        tracking.on_heard(2, "b:1", 10.0)
        tracking.on_heard(2, "c:1", 10.0)
    assert fetched(tracking, 10.0) == []
    assert 10.0 < tracking.next_deadline() <= 10.05
    assert fetched(tracking, 10.05) == [("b:1", 1)]
    tracking.on_heard(2, "c:1", 10.1)
    assert fetched(tracking, 10.2) == [], "the reply is on its way"


def test_an_urgent_fetch_has_no_delay() -> None:
    tracking = tracking_with()
    tracking.on_heard(2, "b:1", 10.0)
    tracking.on_heard(3, "c:1", 10.0, is_urgent=True)
    assert tracking.next_deadline() == 10.0
    assert fetched(tracking, 10.0) == [("c:1", 1)]


def test_an_urgent_fetch_follows_a_reply_that_is_too_old() -> None:
    tracking = tracking_with()
    tracking.on_heard(NEW.version, "b:1", 10.0, is_urgent=True)
    assert fetched(tracking, 10.0) == [("b:1", OLD.version)]
    tracking.on_heard(NEWEST.version, "c:1", 10.001, is_urgent=True)
    assert fetched(tracking, 10.001) == [], "one request at a time"
    assert tracking.on_rows(Rows(*BLANK, NEW.to_wire(OLD.version)), "b:1", CLUSTER)
    assert fetched(tracking, 10.002) == [("c:1", NEW.version)]
    assert tracking.on_rows(Rows(*BLANK, NEWEST.to_wire(NEW.version)), "c:1", CLUSTER)
    assert fetched(tracking, 11.0) == []


def test_another_node_is_asked_when_no_reply_arrives() -> None:
    tracking = tracking_with()
    tracking.on_heard(2, "b:1", 10.0)
    fetched(tracking, 10.1)
    tracking.on_heard(2, "c:1", 11.0)
    assert fetched(tracking, 11.1) == [("c:1", 1)]


def test_a_table_that_takes_seconds_to_arrive_is_fetched_few_times_and_its_first_reply_counts() -> None:
    tracking, asked = tracking_with(), list[str]()
    for step in range(40):
        tracking.on_heard(NEW.version, f"n{step}:1", 10.0 + step / 10, is_urgent=True)
        asked += [address for address, _ in fetched(tracking, 10.0 + step / 10)]
    assert 1 < len(asked) <= 4
    assert tracking.on_rows(Rows(*BLANK, NEW.to_wire(OLD.version)), asked[0], CLUSTER)
    for now in (20.0, 20.5):
        tracking.on_heard(NEWEST.version, "b:1", now, is_urgent=True)
        assert fetched(tracking, now), "the next request has the first timeout again"


def test_an_older_version_is_not_fetched() -> None:
    tracking = tracking_with()
    for version in (0, 1):
        tracking.on_heard(version, "b:1", 10.0)
    tracking.on_heard(9, "", 10.0)
    assert fetched(tracking, 20.0) == []


def test_a_version_that_arrived_in_another_way_is_not_fetched() -> None:
    tracking = tracking_with()
    tracking.on_heard(NEW.version, "b:1", 10.0)
    assert tracking.adopt(NEW)
    assert fetched(tracking, 10.1) == []


def test_changed_rows_update_the_table() -> None:
    tracking = tracking_with()
    assert take(tracking, NEWEST.to_wire(OLD.version))
    assert tracking.table == NEWEST
    assert not take(tracking, NEW.to_wire()), "an older table arrives too late"
    assert not take(tracking, None)
    assert not tracking.adopt(OLD)
    assert tracking.table == NEWEST


def test_a_node_without_a_table_accepts_a_complete_table_of_its_own_cluster_only() -> None:
    tracking = tracking_with(None)
    with pytest.raises(RemoteProtocolError):
        take(tracking, NEW.to_wire(), cluster=bytes(16))
    assert tracking.table is None
    assert take(tracking, NEW.to_wire())


def test_after_inconsistent_rows_the_complete_table_is_fetched() -> None:
    tracking = tracking_with()
    with pytest.raises(RemoteProtocolError):
        take(tracking, NEWEST.to_wire(NEW.version))
    tracking.on_heard(NEWEST.version, "b:1", 10.0)
    assert fetched(tracking, 10.1) == [("b:1", 0)]
    assert take(tracking, NEWEST.to_wire())
    assert tracking.table == NEWEST


@pytest.mark.parametrize("source", ["b:1", ""])
def test_unrequested_rows_are_dropped(source: str) -> None:
    tracking = tracking_with()
    assert not tracking.on_rows(Rows(*BLANK, NEWEST.to_wire()), source, CLUSTER)
    assert not take(tracking, NEWEST.to_wire(), source="z:1"), "another node was asked"
    assert tracking.table == OLD
    assert take(tracking, NEWEST.to_wire(), source), "the address may be unknown before there is a table"
    assert not tracking.on_rows(Rows(*BLANK, NEWEST.to_wire()), source, CLUSTER), "one reply to one request"


def answers(tracking: TableSync, version: int, now: float, asker: str = "a:1") -> list[Any]:
    tracking.answer(asker, version, now)
    return [message.table for _, message in tracking.drain() if isinstance(message, Rows)]


def test_a_reply_contains_the_changes_since_the_version_of_the_request() -> None:
    tracking = tracking_with(None)
    assert answers(tracking, 0, 1.0) == [None]
    tracking.adopt(NEWEST)
    assert answers(tracking, NEWEST.version, 2.0) == [None]
    (tree,) = answers(tracking, OLD.version, 3.0)
    assert OLD.updated(tree) == NEWEST


def test_replies_to_one_node_are_limited_in_rate() -> None:
    tracking = tracking_with()
    found = [answers(tracking, 0, 1.0 + number / 1000) for number in range(1000)]
    assert 8 <= len([answer for answer in found if answer]) <= 11
    assert answers(tracking, 0, 2.0, "other:1"), "other nodes get replies meanwhile"
    assert answers(tracking, 0, 3.0, "") == [], "the address of that node is unknown"


def test_a_request_for_newer_rows_is_answered_at_once() -> None:
    tracking = tracking_with()
    tracking.adopt(NEW)
    assert answers(tracking, OLD.version, 1.0) == [NEW.to_wire(OLD.version)]
    tracking.adopt(NEWEST)
    assert answers(tracking, NEW.version, 1.001) == [NEWEST.to_wire(NEW.version)]
    assert answers(tracking, NEW.version, 1.002) == [], "a repeated request has to wait"
