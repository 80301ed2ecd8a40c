"""The messages that wait for slow subscribers are limited in total, and the slowest are disconnected first."""

from gimmal.node.net.subscribers import GRACE_S, Sent, SubscriberBacklog

MB = 1024 * 1024
SHARED = Sent(4 * MB, 4 * MB)
"""Long messages, which all queues share."""


def test_the_backlog_of_a_slow_subscriber_is_limited() -> None:
    backlog = SubscriberBacklog(64 * MB)
    sizes = []
    for published in (0, 4, 4, 100):
        assert backlog.check([7], Sent(published * MB, published * MB), 10 * GRACE_S) == []
        sizes.append(backlog.size_bytes // MB)
    assert sizes == [0, 4, 8, 64]
    assert backlog.check([], SHARED, 20 * GRACE_S) == []
    assert backlog.size_bytes == 0


def test_the_slowest_subscribers_are_disconnected_until_the_others_fit() -> None:
    backlog = SubscriberBacklog(10 * MB)
    assert backlog.check([5], SHARED, 0.0) == []
    assert backlog.check([3, 4, 5], SHARED, 0.5 * GRACE_S) == []
    assert backlog.check([2, 3, 4, 5], SHARED, GRACE_S) == [5]
    assert backlog.check([2, 3, 4], SHARED, 1.2 * GRACE_S) == [], "none has been slow for long enough"
    assert backlog.check([2, 3, 4], SHARED, 1.5 * GRACE_S) == [3]
    assert backlog.size_bytes <= 20 * MB


def test_a_burst_disconnects_no_subscriber() -> None:
    backlog = SubscriberBacklog(64 * MB)
    assert backlog.check(range(1_000), SHARED, 0.0) == []
    assert backlog.check([], SHARED, 10 * GRACE_S) == []


def test_a_fast_publisher_cannot_exceed_the_limit_before_the_grace_period_ends() -> None:
    """Each of 40 subscribers has a channel of its own and reads nothing, and no time passes."""
    backlog = SubscriberBacklog(64 * MB)
    queued_bytes = dict.fromkeys(range(40), 0)
    for subscriber in [*range(40)] * 16:
        if subscriber in queued_bytes:
            queued_bytes[subscriber] += 4 * MB
            slow = [one for one, size_bytes in queued_bytes.items() if size_bytes]
            for ended in backlog.check(slow, SHARED, 0.0):
                del queued_bytes[ended]
            assert sum(queued_bytes.values()) <= 128 * MB


def test_a_low_limit_does_not_disconnect_subscribers_at_the_start_of_a_burst() -> None:
    backlog = SubscriberBacklog(1 * MB)
    for _ in range(4):
        assert backlog.check(range(10), SHARED, 0.0) == []
    assert len(backlog.check(range(10), SHARED, GRACE_S)) == 8


def test_only_the_subscribers_that_do_not_catch_up_between_bursts_are_disconnected() -> None:
    backlog, hanging, ended = SubscriberBacklog(64 * MB), {0, 1, 2}, set[int]()
    for burst in range(100):
        backlog.forget_caught_up(hanging.__contains__, burst * GRACE_S)
        ended.update(backlog.check(set(range(10)) - ended, SHARED, burst * GRACE_S))
    assert ended
    assert ended <= hanging
