"""Digests are fetched in pages. A request is retried if the node is busy."""

from typing import Any

import pytest

from gimmal.admin import requests
from gimmal.errors import NoRoute, RemoteProtocolError
from gimmal.wire.messages import Digests, Message

HEADER = (b"", 1, 0, 1)
FIRST = Digests(*HEADER, 5, ((0, 1, 7, b"a" * 8),))
NOT_NOW = Digests(*HEADER, 5, ())
LAST = Digests(*HEADER, -1, ((5, 1, 9, b"b" * 8),))


def with_replies(monkeypatch: pytest.MonkeyPatch, *given: Message) -> list[int]:
    """Let a node send these replies, the last one repeatedly; return the start positions of the requests."""
    first_slots: list[int] = []

    def send(address: str, request: Any, timeout: float, key: None) -> Message:
        first_slots.append(request.first)
        return given[min(len(first_slots), len(given)) - 1]

    monkeypatch.setattr(requests, "_ask", send)
    return first_slots


def test_a_page_is_requested_again_if_the_node_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    first_slots = with_replies(monkeypatch, FIRST, NOT_NOW, NOT_NOW, LAST)
    assert requests.ask_digests("here", 5.0) == {0: (7, b"a" * 8), 5: (9, b"b" * 8)}
    assert first_slots == [0, 5, 5, 5]


def test_a_node_that_works_on_a_large_replica_is_not_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    with_replies(monkeypatch, FIRST, Digests(*HEADER, 5, (), is_working=True), LAST)
    assert requests.ask_digests("here", -1.0).keys() == {0, 5}


def test_a_node_that_stays_busy_fails_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    with_replies(monkeypatch, FIRST, NOT_NOW)
    with pytest.raises(NoRoute, match="busy"):
        requests.ask_digests("here", 0.05)


@pytest.mark.parametrize("page", [FIRST, Digests(*HEADER, 3, ())])
def test_pages_without_progress_fail_the_request(monkeypatch: pytest.MonkeyPatch, page: Digests) -> None:
    with_replies(monkeypatch, FIRST, page)
    with pytest.raises(RemoteProtocolError):
        requests.ask_digests("here", 5.0)


SAME, AHEAD = (1, b"same"), (2, b"ahead")


def compare_with(
    monkeypatch: pytest.MonkeyPatch, first: dict[int, tuple[int, bytes]], later: dict[int, tuple[int, bytes]]
) -> requests.ReplicasReport:
    """Compare a node whose replicas are all `SAME` with one that reports `first`, and then always `later`."""
    replies = iter([first])

    def ask_digests(address: str, *_: object) -> dict[int, tuple[int, bytes]]:
        return dict.fromkeys(later, SAME) if address == "a" else next(replies, later)

    monkeypatch.setattr(requests, "ask_digests", ask_digests)
    monkeypatch.setattr(requests, "_TRY_EVERY_S", 0.0)
    return requests.compare_replicas({"a": "a", "b": "b"}, 5.0)


@pytest.mark.parametrize(("digest", "equal", "differing"), [(b"same", 2, []), (b"other", 1, [0])])
def test_a_partition_that_is_written_to_keeps_the_result_of_an_earlier_attempt(
    monkeypatch: pytest.MonkeyPatch, digest: bytes, equal: int, differing: list[int]
) -> None:
    report = compare_with(monkeypatch, {0: (1, digest), 1: AHEAD, 2: AHEAD}, {0: AHEAD, 1: SAME, 2: AHEAD})
    assert (report.equal, list(report.differing), list(report.unsettled)) == (equal, differing, [2])


def test_an_earlier_attempt_says_nothing_about_a_replica_that_appears_later(monkeypatch: pytest.MonkeyPatch) -> None:
    assert list(compare_with(monkeypatch, {1: AHEAD}, {0: AHEAD, 1: SAME}).unsettled) == [0]


def test_a_difference_stays_if_its_replicas_are_missing_later() -> None:
    compared: dict[int, dict[str, str]] = {}
    requests._compare({"a": {0: SAME}, "b": {0: (1, b"other")}}, compared)
    assert list(requests._compare({"a": {0: SAME}, "b": {}}, compared).differing) == [0]
    assert list(requests._compare({"a": {}, "b": {}}, compared).differing) == [0]
