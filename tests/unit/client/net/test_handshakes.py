"""A client waits for a handshake that is under way, and opens further connections only after one has failed."""

from collections.abc import Callable
from itertools import pairwise
from unittest.mock import Mock

import pytest

from gimmal.client.net import seeds
from gimmal.client.net.handshakes import Event, Handshakes
from gimmal.client.net.seeds import SeedSearch
from gimmal.client.parameters import HANDSHAKE_RETRY_S, SEED_HANGS_AFTER_S
from gimmal.wire.limits import HANDSHAKE_TIMEOUT_S

NODE = "node:7700"


def times(until_s: float) -> list[float]:
    return [step / 4 for step in range(int(4 * until_s) + 1)]


def after(*events: Event) -> Handshakes:
    handshakes = Handshakes()
    handshakes.update([NODE], 0.0)
    for event in events:
        handshakes.on_event(NODE, event, 0.0)
    return handshakes


@pytest.mark.parametrize("began_at", [0.0, HANDSHAKE_TIMEOUT_S / 2])
def test_nothing_is_added_to_a_handshake_that_is_under_way(began_at: float) -> None:
    handshakes = after()
    handshakes.on_event(NODE, Event.BEGAN, began_at)
    for now in (began_at + passed_s for passed_s in times(HANDSHAKE_TIMEOUT_S)):
        assert not handshakes.take_to_replace(now) + handshakes.take_to_examine(now) + handshakes.take_to_search(now)


@pytest.mark.parametrize("end", [Event.FAILED, Event.REFUSED])
def test_a_failure_is_examined_at_once_and_only_once(end: Event) -> None:
    handshakes = after(Event.BEGAN, end)
    assert not handshakes.is_under_way(NODE)
    assert [now for now in times(60) if handshakes.take_to_examine(now)] == [0.0]


def test_a_connection_that_closes_after_its_handshake_is_not_examined() -> None:
    assert not after(Event.BEGAN, Event.SUCCEEDED, Event.FAILED).take_to_examine(0.0)


def test_a_name_is_searched_again_if_the_end_of_a_handshake_is_never_reported() -> None:
    assert after(Event.BEGAN).take_to_search(2 * HANDSHAKE_TIMEOUT_S) == [NODE]


@pytest.mark.parametrize("last", [Event.BEGAN, Event.SUCCEEDED])
def test_a_search_does_not_wait_for_a_handshake_whose_end_nobody_would_report(last: Event) -> None:
    assert after(last).take_to_search(0.0) == []
    assert after(last).take_to_search(0.0, sees_handshakes_end=False) == [NODE]


def test_failures_in_quick_succession_are_examined_with_pauses_and_need_no_new_socket() -> None:
    handshakes, examined_at = after(), []
    for now in times(60):
        handshakes.on_event(NODE, Event.FAILED, now)
        assert not handshakes.take_to_replace(now)
        examined_at += [now for _ in handshakes.take_to_examine(now)]
    assert {later - earlier for earlier, later in pairwise(examined_at)} == {HANDSHAKE_RETRY_S}


def test_a_refused_socket_is_replaced_and_the_new_one_gets_its_full_time() -> None:
    handshakes = after(Event.BEGAN, Event.REFUSED, Event.FAILED)
    replaced_at = [now for now in times(HANDSHAKE_RETRY_S + HANDSHAKE_TIMEOUT_S) if handshakes.take_to_replace(now)]
    assert replaced_at == [HANDSHAKE_RETRY_S]


def test_a_socket_without_events_is_replaced_and_examined_after_the_time_for_a_handshake() -> None:
    handshakes = after()
    replaced_at = [now for now in times(60) if handshakes.take_to_replace(now) and handshakes.take_to_examine(now)]
    assert min(later - earlier for earlier, later in pairwise([0.0, *replaced_at])) > HANDSHAKE_TIMEOUT_S


def test_a_name_is_searched_at_once_and_then_less_often_until_it_has_a_connection() -> None:
    handshakes = after()
    assert [now for now in times(30) if handshakes.take_to_search(now)] == [0, 1, 2, 4, 8, 16, 26]
    assert handshakes.update([], 31.0) == [NODE]
    handshakes.update([NODE], 32.0)
    assert handshakes.take_to_search(32.0) == [NODE]


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> list[Callable[[], None]]:
    """The attempts of seed searches. Each lasts until it is called, and finds no table."""
    started: list[Callable[[], None]] = []

    def start(attempt: Callable[[], None]) -> bool:
        started.append(attempt)
        return True

    monkeypatch.setattr(seeds, "start_without_waiting", start)
    monkeypatch.setattr(SeedSearch, "_fetch_table", lambda *_: b"")
    return started


def test_silent_seeds_get_one_further_connection_at_a_time(attempts: list[Callable[[], None]]) -> None:
    search = SeedSearch(None, lambda *_: None, 0.0)
    for now in times(60):
        search.advance(["a:1", "b:1", "c:1"], (), now)
        assert len(attempts) == (now >= SEED_HANGS_AFTER_S)
    attempts[0]()
    search.advance(["a:1", "b:1", "c:1"], (), 61.0)
    assert len(attempts) == 2


def test_a_seed_that_replies_without_a_table_is_asked_again_soon(attempts: list[Callable[[], None]]) -> None:
    SeedSearch(None, lambda *_: None, 0.0).advance(["a:1"], ["a:1"], SEED_HANGS_AFTER_S / 4)
    assert attempts


def test_a_search_continues_after_an_unexpected_error(
    attempts: list[Callable[[], None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SeedSearch, "_fetch_table", Mock(side_effect=MemoryError))
    search = SeedSearch(None, lambda *_: None, 0.0)
    search.advance(["a:1"], (), 30.0)
    with pytest.raises(MemoryError):
        attempts[0]()
    search.advance(["a:1"], (), 60.0)
    assert len(attempts) == 2
