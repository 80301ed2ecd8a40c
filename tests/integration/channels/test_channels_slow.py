"""A subscriber that stops reading: it costs its node what it may, others go on, and it hears what it missed."""

import signal
import time
from collections.abc import Callable, Iterator
from statistics import quantiles

import pytest
import zmq

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from tests.integration.channels.listener import accounts_of, listening
from tests.integration.channels.raw_links import subscribers_with_small_buffers
from tests.integration.security.test_hostile import MB, memory_bytes

BACKLOG = 8 * MB
MARGIN = 8 * MB
"""What memory of a node may vary by, whoever listens: buffers of ZeroMQ and of the allocator."""
PAYLOAD = 1_000
BATCH = 500
WARM_UP = 5_000
LONG_S = 60.0
SINGLE = 100
SLOWER_MAX = 2.0


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, partitions=16, subscriber_backlog=BACKLOG) as one:
        yield one


class Talk:
    """A client that publishes numbered messages, and another one that has to get every one of them before the next."""

    def __init__(self, db: gimmal.Client, subscription: gimmal.Subscription) -> None:
        self.count = 0
        self._db = db
        self._subscription = subscription

    def publish(self, count: int) -> None:
        numbers = range(self.count, self.count + count)
        self.count += count
        assert self._db.publish_many("news", ((number, bytes(PAYLOAD)) for number in numbers)) == 2
        for number in numbers:
            event = self._subscription.get(LONG_S)
            assert isinstance(event, gimmal.ChannelMessage)
            assert event.payload[0] == number

    def p99_ms(self) -> float:
        """Return how long it takes from the call of `publish` to the message, at most in 99 of 100 times."""
        took_s = []
        for _ in range(SINGLE):
            began_at = time.perf_counter()
            self.publish(1)
            took_s.append(time.perf_counter() - began_at)
        return 1_000 * quantiles(took_s, n=100)[98]


@pytest.mark.slow
def test_a_subscriber_that_stops_reading_costs_its_node_and_the_others_little(
    cluster: LocalCluster, report: Callable[[str], None], full: bool
) -> None:
    total = 60_000 if full else WARM_UP + 2 * (BACKLOG + MARGIN) // PAYLOAD
    with (
        listening(cluster.seeds, "news", total) as slow,
        cluster.connect(timeout=LONG_S) as db,
        cluster.connect(timeout=LONG_S) as other,
        other.subscribe("news") as subscription,
    ):
        talk = Talk(db, subscription)
        while talk.count < WARM_UP:
            talk.publish(BATCH)  # so that all buffers there will be are there
        p99_before_ms = talk.p99_ms()
        before = memory_bytes(cluster)
        slow.send_signal(signal.SIGSTOP)
        try:
            while talk.count < total - SINGLE - BATCH:
                talk.publish(BATCH)
            grown = memory_bytes(cluster) - before
            slow_subscribers = ask_status(cluster.addresses["n1"], LONG_S)["slow_subscribers"]
            p99_ms = talk.p99_ms()
        finally:
            slow.send_signal(signal.SIGCONT)
        talk.publish(total - talk.count)
        (account,) = accounts_of(slow)
    report(
        f"\n  {total * PAYLOAD / MB:.0f} MB past a subscriber that hangs: its node grew by {grown / MB:.1f} MB, p99 of "
        f"the other went from {p99_before_ms:.1f} to {p99_ms:.1f} ms; the slow one got {account}"
    )
    assert grown < BACKLOG + MARGIN
    assert int(slow_subscribers) > 0
    check_exact(account, total)
    assert not full or p99_ms < SLOWER_MAX * p99_before_ms


@pytest.mark.slow
def test_subscribers_that_catch_up_after_each_burst_stay_connected(cluster: LocalCluster) -> None:
    """Whenever the node has sent enough to look for slow subscribers, all of them are behind."""
    with cluster.connect(timeout=LONG_S) as db, subscribers_with_small_buffers(db, ["news"] * 6) as sockets:
        for _ in range(8):
            for _ in range(12):
                assert db.publish("news", bytes(MB // 4)) == len(sockets)
            # They read in turns: one that waited for all others would count as stopped on a slow machine.
            received_bytes = dict.fromkeys(sockets, 0)
            while readable := zmq.select(sockets, [], [], LONG_S if min(received_bytes.values()) < 3 * MB else 0.05)[0]:
                for socket in readable:
                    received_bytes[socket] += sum(map(len, socket.recv_multipart()))
            assert min(received_bytes.values()) >= 3 * MB, "the burst is incomplete"
            time.sleep(0.2)
    assert "subscriber disconnected" not in cluster.logs("n1")


def check_exact(account: list[list[int] | int | None], total: int) -> None:
    """Check that gaps tell of just what is missing at their places, and that there is one."""
    expected = 0
    for event in account:
        if isinstance(event, list):
            assert event[0] == expected, account
            expected = event[1] + 1
        else:
            assert event, account
            expected += event
    assert expected == total
    assert any(isinstance(event, int) for event in account)
