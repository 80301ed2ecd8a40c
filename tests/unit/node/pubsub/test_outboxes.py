"""Flow control for subscribers in simulated time: publishers wait for those that read, and once for those that stop."""

from collections import defaultdict
from random import Random

import pytest

from gimmal.node.pubsub.backlog import RESERVE_BYTES, Backlog
from gimmal.node.pubsub.outboxes import WINDOW_BYTES_MIN
from gimmal.node.pubsub.routes import Routes
from gimmal.wire import topics
from gimmal.wire.messages import Publication

pytestmark = pytest.mark.slow

MB = 1024 * 1024
STEP_S = 0.01
PAYLOAD = bytes(128 * 1024)
FLOOD, QUIET = b"flood", b"quiet"


class Node:
    """A publisher of 100 MB/s on `FLOOD`. A subscriber takes bytes at its rate, after those that fit its buffers."""

    def __init__(self):
        self.backlog = Backlog()
        self.routes = Routes("n1", lambda: (b"", 0, 0, 0), self.backlog)
        self.now, self.published, self.waited_s, self.largest = 0.0, 0, 0.0, 0
        self.rates, self.room, self.got, self.ended = {}, {}, defaultdict(list), []

    def subscribe(self, rate=0, buffer_bytes=MB, topic=None):
        name = b"%d" % len(self.room)
        receiver = topics.receiver_of(name.rjust(topics.TOKEN_BYTES), topic or topics.topic_of(topics.CHANNEL, FLOOD))
        self.routes.on_relayed(name, len(self.room), (topics.SUBSCRIBED + receiver,))
        (link,) = self.routes.take_replies()[0].links
        self.rates[link], self.room[link] = rate, buffer_bytes
        return link

    def leave(self, link):
        self.routes.on_client_closed(link.name)
        del self.rates[link]

    def run(self, seconds, *, floods=True):
        outboxes = self.routes.outboxes
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            outboxes.set_time(self.now)
            for link, rate in self.rates.items():
                self.room[link] += int(rate * STEP_S) * bool(link.in_flight_bytes)
                if (taken := min(link.in_flight_bytes, self.room[link])) >= WINDOW_BYTES_MIN // 2:
                    self.room[link] -= taken
                    outboxes.on_taken(link, taken)
            marked = [link for link in self.rates if link.in_flight_bytes >= WINDOW_BYTES_MIN // 2 and link.is_open]
            self.ended += outboxes.check(marked)
            if floods:
                self._publish()
            self.largest = max(self.largest, self.backlog.size_bytes)
            for _, message, links in self.routes.take_deliveries():
                for link in links:
                    link.in_flight_bytes += len(PAYLOAD)
                    self.got[link].append(message.first)

    def _publish(self):
        before, subscribed = (
            self.published,
            {topics.topic_received(one) for link in self.rates for one in link.receivers},
        )
        while self.published < before + 8 and self.backlog.admits(FLOOD, (PAYLOAD,)):
            self.published += 1
            message = Publication(b"", 0, 0, 0, 1, self.published, 0, 1, ((0, 1, FLOOD, (PAYLOAD,)),), ())
            self.routes.publish([(topic, message) for topic in sorted(subscribed)])
        self.waited_s += STEP_S * (self.published == before)

    def has_all(self, link):
        return self.got[link] == list(range(1, self.published + 1))


@pytest.mark.parametrize("has_patterns", [False, True])
def test_slow_readers_lose_nothing_and_the_memory_stays_within_the_limit(has_patterns):
    node = Node()
    patterns = [topics.topic_of(topics.PATTERN, b"f" + b"*" * count) if has_patterns else None for count in range(1, 9)]
    links = [node.subscribe(rate=(5 + index) * MB, topic=topic) for index, topic in enumerate(patterns)]
    node.run(10)
    assert node.waited_s > 1
    assert node.backlog.admits(QUIET, (b"x",))
    node.run(15, floods=False)
    assert all(map(node.has_all, links))
    assert node.largest < node.backlog.limit_bytes + MB
    assert node.backlog.size_bytes == 0


@pytest.mark.parametrize("count", [1, 20, 200])
def test_subscribers_that_have_stopped_delay_the_others_once(count):
    node, rng = Node(), Random(count)
    healthy = node.subscribe(rate=200 * MB)
    frozen = [node.subscribe(buffer_bytes=rng.randint(1, 10) * MB) for _ in range(count)]
    node.run(8)
    assert 0 < node.waited_s <= 2
    assert node.has_all(healthy)
    assert node.largest < node.backlog.limit_bytes + RESERVE_BYTES
    assert node.routes.outboxes.slow_count >= len(frozen) - len(node.ended)


@pytest.mark.parametrize("every_s", [1.0, 3.0])
def test_a_subscriber_that_reconnects_without_reading_delays_the_others_once(every_s):
    node = Node()
    healthy = node.subscribe(rate=200 * MB)
    while node.now < 90:
        link = node.subscribe(buffer_bytes=8 * MB)
        node.run(every_s)
        node.leave(link)
    assert node.waited_s <= 2
    assert node.has_all(healthy)


def test_a_subscriber_that_pauses_loses_nothing():
    node = Node()
    link = node.subscribe(rate=200 * MB)
    for _ in range(3):
        node.rates[link] = 0
        node.run(1.5)
        node.rates[link] = 200 * MB
        node.run(2)
    node.run(1, floods=False)
    assert node.has_all(link)


def test_a_subscriber_that_reads_again_is_awaited_again():
    node = Node()
    link = node.subscribe()
    node.run(3)
    node.rates[link] = 20 * MB
    node.run(3)
    seen = len(node.got[link])
    node.run(5)
    node.run(5, floods=False)
    assert node.got[link][seen:] == list(range(node.got[link][seen], node.published + 1))


def test_a_pause_of_the_node_is_no_silence_of_its_subscribers():
    node = Node()
    link = node.subscribe(rate=MB)
    node.run(2)
    node.now += 30
    node.rates[link] = 0
    node.run(0.1)
    node.rates[link] = 200 * MB
    node.run(1, floods=False)
    assert node.has_all(link)


def test_a_quiet_channel_has_a_reserve_that_long_messages_cannot_use_up():
    backlog, long = Backlog(), (bytes(15 * MB),)
    backlog.add(FLOOD, backlog.limit_bytes)
    assert not backlog.admits(FLOOD, (b"x",))
    for number in range(100):
        if backlog.admits(b"%d" % number, long):
            backlog.add(b"%d" % number, 15 * MB)
    assert backlog.limit_bytes < backlog.size_bytes < backlog.limit_bytes + RESERVE_BYTES
    assert backlog.admits(QUIET, (b"x",))
