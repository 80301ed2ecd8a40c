"""The queue of ISR requests: one is in flight, and it ends when its reply and the table of that version arrive."""

from gimmal.replication.alter_partition import AlterPartitionQueue, AlterPartitionRequest
from gimmal.types import Incarnation

N1, N2, N3 = (Incarnation(f"n{number}", number) for number in (1, 2, 3))


def test_all_pending_changes_are_sent_in_one_request() -> None:
    alter_queue = AlterPartitionQueue()
    assert (alter_queue.is_due, alter_queue.take()) == (False, None)
    alter_queue.request_isr(7, 5, 2, (N1, N2))
    alter_queue.request_isr(3, 4, 1, (N1, N3))
    assert alter_queue.take() == AlterPartitionRequest(
        1, False, ((7, 5, 2, (("n1", 1), ("n2", 2))), (3, 4, 1, (("n1", 1), ("n3", 3))))
    )
    assert alter_queue.take() is None


def test_later_changes_wait_and_the_newest_replaces_earlier_ones() -> None:
    alter_queue = AlterPartitionQueue()
    alter_queue.request_isr(7, 5, 2, (N1, N2))
    alter_queue.take()
    alter_queue.request_isr(3, 4, 1, (N1, N3))
    alter_queue.request_isr(3, 4, 2, (N1, N2))
    assert not alter_queue.is_due
    alter_queue.on_answer(1, 10)
    assert alter_queue.settled(10) == [(7, 2)]
    assert alter_queue.take() == AlterPartitionRequest(2, False, ((3, 4, 2, (("n1", 1), ("n2", 2))),))


def test_a_request_ends_when_its_table_arrives() -> None:
    alter_queue = AlterPartitionQueue()
    alter_queue.request_isr(7, 5, 2, (N1, N2))
    alter_queue.take()
    assert alter_queue.settled(10**6) == [], "it has no reply yet"
    alter_queue.on_answer(1, 10)
    assert alter_queue.settled(9) == []
    assert alter_queue.settled(11) == [(7, 2)]
    assert alter_queue.settled(11) == []


def test_replies_to_other_requests_are_ignored() -> None:
    alter_queue = AlterPartitionQueue()
    alter_queue.on_answer(1, 10)
    alter_queue.request_isr(7, 5, 2, (N1, N2))
    alter_queue.take()
    for number in (0, 2, 99):
        alter_queue.on_answer(number, 10)
    assert alter_queue.settled(10) == []


def test_a_lost_request_is_retried_with_the_same_number() -> None:
    alter_queue = AlterPartitionQueue()
    alter_queue.on_lost()
    assert alter_queue.take() is None
    alter_queue.request_isr(7, 5, 2, (N1, N2))
    request = alter_queue.take()
    alter_queue.request_isr(3, 4, 1, (N1, N3))
    alter_queue.on_lost()
    assert alter_queue.take() == request
    assert alter_queue.take() is None
    alter_queue.on_lost()
    alter_queue.on_answer(1, 10)
    assert alter_queue.take() is None, "it has a reply"
    assert alter_queue.settled(10) == [(7, 2)]
    later = alter_queue.take()
    assert later is not None
    assert later.number == 2


def test_a_leadership_transfer_does_not_complete_isr_changes() -> None:
    alter_queue = AlterPartitionQueue()
    alter_queue.request_leader(7, 5, 2, "n2")
    assert alter_queue.take() == AlterPartitionRequest(1, True, ((7, 5, 2, "n2"),))
    alter_queue.request_isr(7, 5, 2, (N1, N2))
    alter_queue.on_answer(1, 10)
    assert alter_queue.settled(10) == []
    assert alter_queue.take() == AlterPartitionRequest(2, False, ((7, 5, 2, (("n1", 1), ("n2", 2))),))
