"""Requests for the table: replies are sent in order, a limited number per turn."""

import pytest

from gimmal.node.data import scans
from gimmal.node.data.scans import TableResponder
from gimmal.wire.messages import FetchTable, TableRows
from tests.harness.cluster.data_planes import CLUSTER, START, TABLE, later, new_core

ROWS = len(TABLE.nodes) + len(TABLE.partitions)


def peers(responder: TableResponder) -> list[bytes]:
    return [peer for peer, _ in responder.answers(TABLE)]


def test_a_turn_sends_a_limited_number_of_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "ROWS_PER_TURN", 2 * ROWS)
    responder = TableResponder()
    for peer in (b"a", b"b", b"c", b"d", b"e"):
        responder.add(peer, 0)
    responder.add(b"a", 0)  # a repeated request keeps its place
    assert [peers(responder), peers(responder), bool(responder.waiting), peers(responder), bool(responder.waiting)] == [
        [b"a", b"b"],
        [b"c", b"d"],
        True,
        [b"e"],
        False,
    ]


def test_a_client_with_the_current_table_gets_an_empty_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "ROWS_PER_TURN", 1)
    responder = TableResponder()
    for peer in (b"a", b"b"):
        responder.add(peer, TABLE.version)
    responder.add(b"c", 0)
    assert list(responder.answers(TABLE)) == [(b"a", None), (b"b", None), (b"c", TABLE.to_wire())]


def test_the_number_of_waiting_requests_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "WAITING_MAX", 2)
    responder = TableResponder()
    for peer in (b"a", b"b", b"c"):
        responder.add(peer, 0)
    assert peers(responder) == [b"a", b"b"]


def test_many_requests_are_spread_over_consecutive_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "ROWS_PER_TURN", 10 * ROWS)
    core = new_core()
    for number in range(25):
        core.receive(b"%d" % number, FetchTable(CLUSTER, 0, 0, 0), START)
    turns = []
    while core.next_deadline() < START.seconds:
        core.tick(later(0))
        turns.append(sum(isinstance(message, TableRows) for _, message in core.drain()))
    assert turns == [10, 10, 5]
