"""The progress of a follower: alignment, pipelined entries and lost messages."""

from gimmal.replication.leader_state import Progress
from gimmal.types import Incarnation

N2 = Incarnation("n2", 2)


def aligning(guess: int) -> Progress:
    return Progress(N2, guess)


def streaming(match: int, sent: int) -> Progress:
    progress = aligning(match)
    progress.on_acknowledged(match)
    progress.next = sent + 1
    return progress


def test_the_first_append_is_at_the_assumed_index() -> None:
    progress = aligning(7)
    assert (progress.match, progress.aligns_at, progress.next) == (-1, 7, 8)
    progress.align(4)
    assert (progress.match, progress.aligns_at, progress.next) == (-1, 4, 5)


def test_an_acknowledgement_ends_the_alignment() -> None:
    progress = aligning(7)
    assert progress.on_acknowledged(7)
    assert (progress.match, progress.aligns_at, progress.next) == (7, None, 8)


def test_an_empty_log_can_be_aligned() -> None:
    progress = aligning(0)
    assert progress.on_acknowledged(0)
    assert progress.match == 0


def test_entries_are_pipelined_and_the_acknowledged_index_never_goes_back() -> None:
    progress = streaming(match=7, sent=10)
    assert progress.on_acknowledged(9)
    assert not progress.on_acknowledged(8)
    assert not progress.on_acknowledged(9)
    assert (progress.match, progress.next) == (9, 11)


def test_lost_entries_are_sent_again_from_the_last_acknowledgement() -> None:
    progress = streaming(match=7, sent=10)
    progress.sent_commit = 7
    progress.rewind()
    assert (progress.match, progress.next, progress.sent_commit) == (7, 8, 0)
    assert progress.on_acknowledged(10), "the acknowledgement was only late"
    assert (progress.match, progress.next) == (10, 11)


def test_a_follower_that_is_being_aligned_receives_everything_again() -> None:
    progress = aligning(7)
    progress.next = 12
    progress.rewind()
    assert (progress.aligns_at, progress.next) == (7, 8)


def test_a_snapshot_ends_the_alignment_too() -> None:
    progress = aligning(7)
    progress.is_installing = True
    progress.on_installed(20)
    assert (progress.is_installing, progress.aligns_at, progress.match, progress.next) == (False, None, 20, 21)
    progress.on_installed(15)
    assert progress.match == 20
