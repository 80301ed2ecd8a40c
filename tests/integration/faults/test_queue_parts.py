"""Unit tests of the workers' journals and of their evaluation."""

import subprocess
from itertools import islice
from pathlib import Path
from typing import cast

import pytest

from gimmal.testing import ConsistencyViolation
from tests.integration.faults.plan import Kind, episodes
from tests.integration.faults.queue_analysis import (
    KILLED,
    LEASE,
    NACKED,
    NODE_KINDS,
    PAUSED,
    QueueAnalysis,
    message_history,
)
from tests.integration.faults.queue_journal import Event, Journal, ReceivedMessage, read_journal
from tests.integration.faults.queue_worker import HANDLER, ONE
from tests.integration.faults.stalls import FaultInterval
from tests.integration.faults.worker_processes import WorkerProcess

LEASE_S = 12.0
FIRST = ReceivedMessage(1, "0-1", 5, 1, 0)
SECOND = ReceivedMessage(1, "0-1", 9, 2, 1)


@pytest.fixture
def workers(tmp_path: Path) -> list[WorkerProcess]:
    """A producer that has produced message 1, and two consumers with empty journals."""
    nobody = cast("subprocess.Popen[bytes]", None)
    some = [WorkerProcess(name, "one", tmp_path / f"{name}.journal", nobody) for name in ("p0", "c0.1", "c1.1")]
    Journal(some[0].journal).write(Event.PRODUCED, "-", "1:0-1")
    return some


def journal_of(worker: WorkerProcess) -> Journal:
    return Journal(worker.journal)


def redeliver(workers: list[WorkerProcess], at: float) -> None:
    """Let the first consumer receive the message at 100 s, and the second one at `at`, which acknowledges it."""
    journal_of(workers[1]).delivered(99.5, 100.0, [FIRST])
    other = journal_of(workers[2])
    other.delivered(at - 0.1, at, [SECOND])
    other.write(Event.ACKING, "1:9")
    other.write(Event.ACKED, "1:9")


def analysis_of(workers: list[WorkerProcess], *intervals: FaultInterval) -> QueueAnalysis:
    return QueueAnalysis(workers, list(intervals), LEASE_S)


def test_a_journal_is_read_back(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal")
    journal.write(Event.PRODUCED, "p6.3", "1:0-1", "2:0-2")
    journal.delivered(1.5, 2.25, [FIRST, SECOND])
    journal.write(Event.VIOLATION, "two words")
    assert list(read_journal(tmp_path / "journal")) == [
        (Event.PRODUCED, ["p6.3", "1:0-1", "2:0-2"]),
        (Event.DELIVERED, ["1.500", "2.250", "1:0-1:5:1:0", "1:0-1:9:2:1"]),
        (Event.VIOLATION, ["two words"]),
    ]
    assert list(read_journal(tmp_path / "missing")) == []


def test_an_incomplete_line_is_ignored(tmp_path: Path) -> None:
    file = tmp_path / "journal"
    file.write_text("K 1:2\nD 5.000 6.000 7:0-1:2:1:0 8:0-")
    assert list(read_journal(file)) == [(Event.ACKED, ["1:2"])]


def test_a_plan_can_be_limited_to_some_kinds_of_faults() -> None:
    planned = list(islice(episodes(7, ("n1", "n2", "n3", "n4", "n5"), NODE_KINDS), 40))
    assert {fault.kind for episode in planned for fault in episode.faults} == set(NODE_KINDS)


def test_the_history_of_a_message_is_in_order(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 107.0)
    workers[1].killed_at = 101.0
    assert message_history(1, workers).splitlines() == [
        "history of 1:",
        "  0.000 s p0 (one) PRODUCED 1:0-1",
        "  100.000 s c0.1 (one, killed at 101.000 s) DELIVERED 1:0-1:5:1:0",
        "  107.000 s c1.1 (one) DELIVERED 1:0-1:9:2:1",
        "  107.000 s c1.1 (one) ACKING 1:9",
        "  107.000 s c1.1 (one) ACKED 1:9",
    ]


def test_an_acknowledged_message_passes(workers: list[WorkerProcess]) -> None:
    journal = journal_of(workers[1])
    journal.delivered(99.5, 100.0, [FIRST])
    journal.write(Event.ACKING, "1:5")
    journal.write(Event.ACKED, "1:5")
    analysis = analysis_of(workers)
    result = analysis.ledger.check()
    result.raise_if_wrong()
    assert (analysis.violations, analysis.elements, analysis.acked, result.acknowledged) == ([], {1}, 1, 1)


def test_a_message_without_an_ack_is_lost(workers: list[WorkerProcess]) -> None:
    journal_of(workers[1]).delivered(99.5, 100.0, [FIRST])
    with pytest.raises(ConsistencyViolation, match="lost"):
        analysis_of(workers).ledger.check().raise_if_wrong()


def test_an_ack_without_a_reply_may_have_been_accepted(workers: list[WorkerProcess]) -> None:
    journal = journal_of(workers[1])
    journal.delivered(99.5, 100.0, [FIRST])
    journal.write(Event.ACKING, "1:5")
    analysis_of(workers).ledger.check().raise_if_wrong()


def test_a_stale_ack_does_not_count(workers: list[WorkerProcess]) -> None:
    journal = journal_of(workers[1])
    journal.delivered(99.5, 100.0, [FIRST])
    journal.write(Event.ACKING, "1:5")
    journal.write(Event.STALE, "1:5")
    analysis = analysis_of(workers)
    assert (analysis.stale, analysis.ledger.check().lost) == (1, (1,))


def test_a_delivery_after_an_ack_is_detected(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 120.0)
    journal = journal_of(workers[1])
    journal.write(Event.ACKING, "1:5")
    journal.write(Event.ACKED, "1:5")
    assert analysis_of(workers).ledger.check().after_ack == (1,)


@pytest.mark.parametrize(("at", "reason"), [(111.4, ""), (111.6, LEASE)])
def test_a_redelivery_is_explained_by_an_expired_lease(workers: list[WorkerProcess], at: float, reason: str) -> None:
    redeliver(workers, at)
    analysis = analysis_of(workers)
    assert analysis.reasons == {reason or "unexplained": 1}
    assert analysis.ledger.check().unexplained == (() if reason else (1,))
    assert bool(analysis.violations) is not bool(reason)


def test_a_redelivery_is_explained_by_a_nack(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 101.0)
    journal_of(workers[1]).write(Event.NACKING, "1:5")
    analysis = analysis_of(workers)
    assert (analysis.reasons, analysis.redeliveries) == ({NACKED: 1}, [])


def test_a_redelivery_is_explained_by_a_killed_consumer(
    workers: list[WorkerProcess],
) -> None:
    redeliver(workers, 105.5)
    workers[1].killed_at = 100.25
    analysis = analysis_of(workers)
    assert analysis.reasons == {KILLED: 1}
    longest = analysis.longest_redelivery(KILLED, is_alone=True)
    assert longest is not None
    assert (longest.seconds, longest.worker) == (5.25, "c0.1")
    assert analysis.longest_redelivery(PAUSED, is_alone=False) is None


def test_a_consumer_killed_later_explains_no_redelivery(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 105.5)
    workers[1].killed_at = 106.0
    assert analysis_of(workers).reasons == {"unexplained": 1}


def test_a_slow_redelivery_near_a_node_fault_is_reported_separately(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 110.0)
    workers[1].killed_at = 100.25
    analysis = analysis_of(workers, FaultInterval(Kind.KILL, ("n1",), 101.0, 102.0))
    assert analysis.longest_redelivery(KILLED, is_alone=True) is None
    assert analysis.longest_redelivery(KILLED, is_alone=False) is not None


@pytest.mark.parametrize(("hung_s", "reason"), [(3.0, "unexplained"), (9.0, PAUSED)])
def test_a_redelivery_is_explained_by_a_long_pause_of_the_consumer(
    workers: list[WorkerProcess], hung_s: float, reason: str
) -> None:
    redeliver(workers, 106.0)
    workers[1].stops.append((100.5, 100.5 + hung_s))
    analysis = analysis_of(workers)
    assert analysis.reasons == {reason: 1}
    assert [found.seconds for found in analysis.redeliveries] == ([5.5] if reason == PAUSED else [])


@pytest.mark.parametrize("until", [99.5, 100.001])  # the end of a pause may be noted after what came with it
@pytest.mark.parametrize(("kind", "reason"), [(ONE, "unexplained"), (HANDLER, PAUSED)])
def test_a_message_received_after_a_pause_may_have_been_sent_before(
    workers: list[WorkerProcess], kind: str, reason: str, until: float
) -> None:
    redeliver(workers, 101.0)
    workers[1].kind = kind
    workers[1].stops.append((93.0, until))
    assert analysis_of(workers).reasons == {reason: 1}


@pytest.mark.parametrize(("down_from", "reason"), [(98.6, PAUSED), (99.9, "unexplained")])
def test_a_consume_that_waits_for_a_node_keeps_what_it_received_before_a_pause(
    workers: list[WorkerProcess], down_from: float, reason: str
) -> None:
    redeliver(workers, 101.0)
    workers[1].kind = HANDLER
    workers[1].stops.append((92.0, 98.5))
    assert analysis_of(workers, FaultInterval(Kind.PAUSE, ("n1",), down_from, 103.0)).reasons == {reason: 1}


@pytest.mark.parametrize(("at", "reason"), [(97.0, PAUSED), (93.0, "unexplained"), (99.0, "unexplained")])
def test_a_message_that_was_redelivered_during_a_pause_was_in_flight(
    workers: list[WorkerProcess], at: float, reason: str
) -> None:
    redeliver(workers, at)
    workers[1].kind = HANDLER
    workers[1].stops.append((92.0, 98.5))
    assert analysis_of(workers).reasons == {reason: 1}


def test_a_suspended_process_counts_as_paused(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 106.0)
    journal_of(workers[1]).write(Event.SUSPENDED, "100.500", "105.900")
    analysis = analysis_of(workers)
    assert (analysis.reasons, analysis.redeliveries) == ({PAUSED: 1}, [])


def test_a_redelivery_to_a_paused_consumer_is_not_measured(workers: list[WorkerProcess]) -> None:
    redeliver(workers, 109.0)
    workers[1].killed_at = 100.25
    workers[2].stops.append((104.0, 108.9))
    assert analysis_of(workers).redeliveries == []


def test_messages_with_a_group_key_are_checked_in_queue_order(workers: list[WorkerProcess]) -> None:
    producer = journal_of(workers[0])
    producer.write(Event.PRODUCED, "p0.1", "3:0-30")
    producer.write(Event.PRODUCED, "p0.1", "2:0-20")
    journal = journal_of(workers[1])
    for element, number, token in ((2, 20, 6), (3, 30, 7), (1, 1, 8)):
        journal.delivered(99.5, 100.0, [ReceivedMessage(element, f"0-{number}", token, 1, 0)])
        journal.write(Event.ACKED, f"{element}:{token}")
    analysis_of(workers).ledger.check().raise_if_wrong()


def test_unknown_and_refused_messages_are_evaluated(workers: list[WorkerProcess]) -> None:
    producer = journal_of(workers[0])
    producer.write(Event.OPEN, 2)
    producer.write(Event.REFUSED, 3)
    producer.write(Event.ERROR, "QueueFull")
    journal = journal_of(workers[1])
    for element, token in ((1, 5), (2, 6), (3, 7)):
        journal.delivered(99.5, 100.0, [ReceivedMessage(element, f"0-{element}", token, 1, 0)])
        journal.write(Event.ACKED, f"{element}:{token}")
    analysis = analysis_of(workers)
    assert analysis.ledger.check().undead == (3,)
    assert (analysis.errors, analysis.elements) == ({"QueueFull": 1}, {1, 2, 3})


def test_the_gaps_of_each_shard_are_measured(workers: list[WorkerProcess]) -> None:
    journal = journal_of(workers[1])
    for element, got_at in ((1, 100.0), (2, 102.5)):
        journal.delivered(got_at - 0.1, got_at, [ReceivedMessage(element, f"0-{element}", element, 1, 0)])
    intervals = [FaultInterval(Kind.KILL, ("n1",), 101.0, 102.0)]
    analysis = analysis_of(workers, *intervals)
    assert analysis.gaps.longest_s(Kind.KILL, intervals, is_alone=True) == 2.5
    gap = analysis.gaps.longest_alone(Kind.KILL, intervals, 90.0)
    assert gap == "2.50 s from 10.0 s on, partition 0: kill -9 n1 (+1.0 to +2.0 s)"
    assert analysis.gaps.longest_s(Kind.PAUSE, intervals, is_alone=False) == 0
    assert "longest time without a delivery of a shard" in analysis.gaps.text(intervals, 100.0)
