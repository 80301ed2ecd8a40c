"""Majorities, as properties."""

import pytest

from gimmal.cluster.raft.quorum import is_up_to_date, quorum_size, reached_by_quorum, tally


@pytest.mark.parametrize(("count", "size"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_more_than_half_of_the_voters_are_a_quorum(count: int, size: int) -> None:
    assert quorum_size(count) == size


@pytest.mark.parametrize(
    ("drawing", "reached"),
    [
        ("xxxxx", 5),
        ("xxx xxxxx", 3),
        ("xxxxx xxxx x", 4),
        ("xxxxx - -", 0),
        ("xxxxx xxx xx x", 2),
        ("xxxxx xxxxx xxxxx x x", 5),
        ("xx xx xx xxxxxx xxxxxx", 2),
    ],
)
def test_the_quorum_index_is_reached_by_more_than_half_of_the_voters(drawing: str, reached: int) -> None:
    assert reached_by_quorum([bar.count("x") for bar in drawing.split()]) == reached


@pytest.mark.parametrize(
    ("votes", "result"),
    [
        ("yes", True),
        ("no", False),
        ("?", None),
        ("yes yes ?", True),
        ("yes no ?", None),
        ("yes no no", False),
        ("yes yes ? ?", None),
        ("yes yes no no", False),
        ("yes yes yes no no", True),
        ("yes no ? ? ?", None),
        ("? no no no ?", False),
    ],
)
def test_an_election_is_won_lost_or_open(votes: str, result: bool | None) -> None:
    words = dict(enumerate(votes.split()))
    given = {f"n{number}": word == "yes" for number, word in words.items() if word != "?"}
    assert tally(given, [f"n{number}" for number in words]) is result


def test_votes_of_non_voters_do_not_count() -> None:
    assert tally({"n1": True, "unknown": True, "other": True}, ["n1", "n2", "n3"]) is None


def test_logs_are_compared_by_last_term_then_by_length() -> None:
    assert is_up_to_date(3, 1, 2, 9)
    assert not is_up_to_date(2, 9, 3, 1)
    assert is_up_to_date(3, 5, 3, 5)
    assert is_up_to_date(3, 6, 3, 5)
    assert not is_up_to_date(3, 4, 3, 5)
