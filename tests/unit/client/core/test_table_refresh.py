"""The table refresh of a client: when it requests a table, and from which node."""

import random
from itertools import pairwise

import pytest

from gimmal.client.core.table_refresh import TableRefresh

NODES = ["a", "b", "c"]
START = 100.0


def search_at(version: int, seed: int = 1) -> TableRefresh:
    """Return a refresh that has just received a table."""
    search = TableRefresh(random.Random(seed), START)
    address = search.pick_node(NODES, START)
    assert address is not None
    search.on_reply(address, version, START)
    assert search.at == float("inf")
    return search


def ask(search: TableRefresh, ready: list[str] = NODES) -> tuple[str, float]:
    """Advance to the next request; return its node and time."""
    now = search.at
    assert now < float("inf"), "there is no reason for a request"
    address = search.pick_node(ready, now)
    assert address is not None
    assert search.at > now, "it would be asked again at once"
    return address, now


@pytest.mark.parametrize("seed", range(10))
def test_a_node_that_announces_a_newer_table_is_asked_once_and_soon(seed: int) -> None:
    search = search_at(1, seed)
    search.on_newer_version("b", 2, START)
    search.on_newer_version("b", 2, START + 0.01)
    address, at = ask(search)
    assert address == "b"
    assert START <= at <= START + 0.05
    search.on_reply("b", 2, at)
    assert search.at == float("inf")


def test_of_several_nodes_the_one_with_the_newest_table_is_asked() -> None:
    search = search_at(1)
    for address, version in (("a", 2), ("c", 4), ("b", 3)):
        search.on_newer_version(address, version, START)
    address, at = ask(search)
    assert address == "c"
    search.on_reply("c", 4, at)
    assert search.at == float("inf")


def test_an_announcement_remains_valid_after_an_older_reply() -> None:
    search = search_at(1)
    search.on_newer_version("a", 3, START)
    address, at = ask(search)
    search.on_newer_version("b", 4, at)
    search.on_reply("a", 3, at + 0.01)
    assert (address, ask(search)[0]) == ("a", "b")


def test_a_requested_refresh_is_sent_at_once_and_once() -> None:
    search = search_at(1)
    for _ in range(3):
        search.request(START)
    address, at = ask(search)
    assert at == START
    search.request(at)  # while the reply is on its way
    search.on_reply(address, 1, at + 0.01)
    assert search.at == float("inf")


def test_replies_without_changes_lower_the_rate_of_requests_to_one_per_half_second() -> None:
    search = search_at(1)
    times: list[float] = []
    for _ in range(20):
        search.request(times[-1] if times else START)
        address, at = ask(search)
        search.on_reply(address, 1, at)
        times.append(at)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert gaps[0] <= 0.1
    assert all(0.25 <= gap <= 0.5 for gap in gaps[5:])
    search.request(times[-1] + 10.0)
    assert search.at == times[-1] + 10.0


def test_a_node_without_a_reply_is_replaced_by_another_with_twice_the_timeout() -> None:
    search = search_at(1)
    search.request(START)
    asked = [ask(search) for _ in range(12)]
    assert all(first[0] != second[0] for first, second in pairwise(asked))
    gaps = [second[1] - first[1] for first, second in pairwise(asked)]
    assert gaps[:5] == pytest.approx([0.3, 0.6, 1.2, 2.4, 4.8])
    assert gaps[5:] == pytest.approx([9.6, *[10.0] * 5])


def test_all_nodes_are_tried_before_one_is_asked_again() -> None:
    for seed in range(10):
        search = search_at(1, seed)
        search.request(START)
        assert sorted(ask(search)[0] for _ in NODES) == NODES


def test_a_slow_reply_raises_the_next_timeout() -> None:
    search = search_at(1)
    search.request(START)
    first, at = ask(search, ["a"])
    ask(search, ["a"])
    search.on_reply(first, 2, at + 0.9)
    search.request(START + 10.0)
    _, at = ask(search, ["a"])
    assert search.at == pytest.approx(at + 1.2)  # at least twice the time that was too short


def test_a_requested_refresh_does_not_wait_after_replies_without_changes() -> None:
    search, now = search_at(1), START
    for _ in range(20):
        search.request_now(now)
        address, at = ask(search)
        assert at == now
        assert search.on_reply(address, 1, at + 0.01) == at
        now = at + 0.01
    assert search.at == float("inf")


def test_a_requested_refresh_waits_for_the_reply_that_is_on_its_way() -> None:
    search = search_at(1)
    search.request(START)
    first, at = ask(search)
    give_up_at = search.at
    search.request_now(at + 0.01)
    assert search.at == give_up_at
    search.on_reply(first, 1, at + 0.02)
    search.request_now(at + 0.02)
    assert search.at == at + 0.02


def test_an_unexpected_reply_is_reported_as_such() -> None:
    assert search_at(1).on_reply("a", 2, START) is None


def test_a_late_reply_completes_the_refresh() -> None:
    search = search_at(1)
    search.request(START)
    first, _ = ask(search)
    second, at = ask(search)
    search.on_reply(first, 2, at + 0.01)
    assert search.at == float("inf")
    search.on_reply(second, 2, at + 0.02)
    assert search.at == float("inf")


def test_a_node_that_announces_missing_tables_is_asked_less_and_less_often() -> None:
    search = search_at(1)
    now, times = START, []
    while now < START + 600.0:
        search.on_newer_version("a", 2**63 - 1, now)  # in every message
        if search.at <= now:
            assert ask(search)[0] == "a"
            search.on_reply("a", 1, now)
            times.append(now)
        now += 0.1
    assert 20 <= len(times) <= 50  # in ten minutes
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps) <= 30.2
    assert min(gaps[7:]) >= 15.0


def test_false_announcements_do_not_delay_those_of_other_nodes() -> None:
    search = search_at(1)
    search.on_newer_version("a", 2**62, START)
    _, now = ask(search)
    search.on_reply("a", 1, now)
    for version in range(2, 10):
        now += 1.0
        search.on_newer_version("a", 2**62, now)
        search.on_newer_version("b", version, now)
        asked = []
        while "b" not in asked:
            address, at = ask(search)
            asked.append(address)
            search.on_reply(address, version if address == "b" else version - 1, at)
            assert at <= now + 0.06
        now = at
    assert asked == ["b"]


def test_a_node_that_returned_its_announced_table_is_trusted_again() -> None:
    search = search_at(1)
    search.on_newer_version("a", 9, START)
    _, at = ask(search)
    search.on_reply("a", 1, at)
    search.on_newer_version("a", 9, at)
    _, at = ask(search)
    search.on_reply("a", 9, at)
    search.on_newer_version("a", 10, at)
    assert search.at <= at + 0.05


def test_an_announcing_node_without_replies_is_asked_again_later_and_another_one_meanwhile() -> None:
    search = search_at(1)
    search.on_newer_version("a", 2, START)
    first, _ = ask(search)
    second, at = ask(search)
    assert (first, second != "a") == ("a", True)
    search.on_reply(second, 1, at)
    assert ask(search)[0] == "a"


def test_without_reachable_nodes_the_refresh_waits_for_a_connection() -> None:
    search = TableRefresh(random.Random(1), START)
    assert search.pick_node([], START) is None
    assert search.at > START
    search.on_ready(START + 0.1)
    assert search.at == START + 0.1
    assert search.pick_node(["a"], START + 0.1) == "a"
    at = search.at
    search.on_ready(START + 0.2)
    assert search.at == at


def test_a_request_that_was_not_sent_is_repeated_soon() -> None:
    search = search_at(1)
    search.request(START)
    address, at = ask(search)
    search.on_blocked(address, at)
    assert at < search.at <= at + 0.05
    search.on_blocked("elsewhere", at)
    assert at < search.at <= at + 0.05


def test_a_request_whose_connection_is_lost_is_sent_to_another_node_soon() -> None:
    search = search_at(1)
    search.on_newer_version("a", 2, START)
    address, at = ask(search)
    search.on_unready("b", at)
    assert search.at > at + 0.2, "the reply is on its way"
    search.on_unready(address, at)
    search.on_unready(address, at)
    other, asked_at = ask(search, ["b", "c"])
    assert other in ("b", "c")
    assert asked_at <= at + 0.05
    search.on_reply(other, 2, asked_at)
    assert search.at == float("inf")


def test_a_client_without_a_table_requests_one_until_it_arrives() -> None:
    search = TableRefresh(random.Random(1), START)
    now = START
    for _ in range(50):
        address, now = ask(search)
        search.on_reply(address, 0, now)
    assert 10.0 < now - START < 25.0
    search.on_reply(ask(search)[0], 1, now)
    assert search.at == float("inf")


def test_after_an_invalid_table_the_next_request_is_sent_at_once_and_later_ones_less_often() -> None:
    search = search_at(1)
    search.on_newer_version("a", 2, START)
    times = []
    for _ in range(12):
        address, at = ask(search)
        search.on_invalid_table(address, at)
        times.append(at)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert gaps[0] == 0.0
    assert gaps[-1] > 10.0


def test_unrequested_invalid_tables_are_ignored() -> None:
    search = search_at(1)
    for _ in range(10):
        search.on_invalid_table("a", START)
    assert search.at == float("inf")


def test_removed_nodes_are_forgotten() -> None:
    search = search_at(1)
    search.on_newer_version("a", 2, START)
    search.retain(["b", "c"])
    assert search.at == float("inf")


@pytest.mark.parametrize("seed", range(3))
def test_a_leader_that_may_be_cut_off_is_asked_only_if_no_other_node_is_reachable(seed: int) -> None:
    search, now = search_at(1, seed), START
    for ready in [NODES] * 6 + [["a"]]:
        search.request_elsewhere("a", now)
        address, now = ask(search, ready)
        assert (address == "a") == (ready == ["a"])
        search.on_reply(address, 1, now)
