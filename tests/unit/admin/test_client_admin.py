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
