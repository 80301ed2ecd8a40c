"""A leader that has forgotten a publish does not execute it again."""

from gimmal.node.pubsub.recent import RecentPublishes


def test_only_a_publish_that_may_be_forgotten_is_refused() -> None:
    recent = RecentPublishes(2)
    for number in (2, 4, 5):
        recent.add(7, number, 0, 0.0)
    assert [recent.result(7, number) for number in (2, 4)] == [None, 0]
    assert recent.admit(7, 1, 0.0, is_repeated=False), "a retry after a refusal"
    assert [recent.admit(7, number, 0.0, is_repeated=True) for number in (2, 3)] == [False, True]
    assert not recent.admit(7, 2, 0.0, is_repeated=False), "its repetition may have overtaken it"
    assert recent.admit(8, 2, 0.0, is_repeated=True)


def test_repetitions_are_refused_while_a_forgotten_publisher_may_send_one() -> None:
    recent = RecentPublishes(2)
    for publisher in range(1, 6):
        recent.add(publisher, 1, 0, 0.0)
    assert not recent.admit(1, 1, 60.0, is_repeated=True)
    assert recent.admit(1, 2, 600.0, is_repeated=True)
