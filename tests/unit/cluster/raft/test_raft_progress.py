"""A Raft leader's progress record of a follower, with late, duplicate and reordered replies."""

from gimmal.cluster.raft.leadership import Pace, Progress


def replicating(match: int, sent: int) -> Progress:
    progress = Progress(match + 1, 0.0)
    progress.on_accepted(match, 1, 1)
    for _ in range(match, sent):
        progress.on_sent(1)
    return progress


def test_an_accepted_probe_starts_the_pipeline() -> None:
    progress = Progress(8, 0.0)
    assert progress.pace is Pace.PROBING
    progress.on_accepted(7, 1, 1)
    assert (progress.pace, progress.match, progress.next) == (Pace.REPLICATING, 7, 8)


def test_entries_are_pipelined_and_acknowledged_in_any_order() -> None:
    progress = replicating(match=7, sent=10)
    assert (progress.next, progress.in_flight) == (11, 3)
    progress.on_accepted(9, 1, 1)
    assert (progress.match, progress.next, progress.in_flight) == (9, 11, 1)
    progress.on_accepted(8, 1, 1)
    assert (progress.match, progress.next, progress.in_flight) == (9, 11, 1)
    progress.on_accepted(10, 1, 1)
    assert (progress.match, progress.next, progress.in_flight) == (10, 11, 0)


def test_a_refusal_returns_to_probing_at_the_last_possible_match() -> None:
    progress = replicating(match=7, sent=10)
    progress.on_refused(8)
    assert (progress.pace, progress.match, progress.next, progress.in_flight) == (Pace.PROBING, 7, 9, 0)
    progress.is_waiting = True
    progress.on_refused(7)
    assert (progress.next, progress.is_waiting) == (8, False)


def test_outdated_refusals_are_ignored() -> None:
    progress = replicating(match=7, sent=10)
    progress.on_refused(6)  # before the acknowledged index
    progress.on_refused(10)  # not before a sent entry
    assert (progress.pace, progress.next) == (Pace.REPLICATING, 11)


def test_an_outdated_acknowledgement_does_not_end_a_probe() -> None:
    progress = replicating(match=7, sent=10)
    progress.on_refused(8)
    progress.on_accepted(5, 1, 1)
    assert (progress.pace, progress.next) == (Pace.PROBING, 9)


def test_a_snapshot_is_in_flight_until_it_is_acknowledged() -> None:
    progress = Progress(3, 0.0)
    progress.on_snapshot_sent(20, 5)
    progress.on_refused(1)
    progress.on_accepted(0, 5, 5)  # the reply to an earlier message
    assert progress.pace is Pace.INSTALLING
    progress.on_accepted(20, 5, 5)
    assert (progress.pace, progress.match, progress.next) == (Pace.PROBING, 20, 21)


def test_a_snapshot_is_lost_when_a_later_round_is_acknowledged_without_it() -> None:
    progress = Progress(3, 0.0)
    progress.on_snapshot_sent(20, 5)
    progress.on_accepted(0, 6, 6)
    assert (progress.pace, progress.next) == (Pace.PROBING, 1)


def test_the_progress_contains_the_time_and_round_of_the_last_reply() -> None:
    progress = Progress(1, 3.0)
    assert (progress.heard_at, progress.acked_round) == (3.0, 0)
    progress.on_heard(4, 5.0)
    progress.on_heard(2, 6.0)
    assert (progress.heard_at, progress.acked_round) == (6.0, 4)


def test_a_refusal_proves_a_loss_only_in_a_round_that_started_after_the_acknowledgement() -> None:
    progress = Progress(8, 0.0)
    progress.on_accepted(7, 2, 4)
    assert not progress.has_lost_entries(6, 4)
    assert not progress.has_lost_entries(7, 5)
    assert progress.has_lost_entries(6, 5)


def test_acknowledgements_from_before_a_loss_do_not_count() -> None:
    progress = replicating(match=7, sent=10)
    progress.on_lost_entries(3, 6)
    progress.on_accepted(10, 6, 7)
    assert (progress.pace, progress.match, progress.next) == (Pace.PROBING, 0, 4)
    progress.on_accepted(3, 7, 7)
    assert (progress.pace, progress.match, progress.next) == (Pace.REPLICATING, 3, 4)
