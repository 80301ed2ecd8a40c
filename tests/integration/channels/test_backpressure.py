"""A flood slows its publisher down. Subscribers that read lose nothing, and those that have stopped harm nobody."""

import asyncio
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import pytest

import gimmal
from gimmal.client.pubsub.receiver import Receiver
from gimmal.node.pubsub.publisher import SUBSCRIBED_WITHIN_S
from gimmal.testing import LocalCluster
from tests.integration.channels.listener import accounts_of, listening
from tests.integration.channels.raw_links import subscribers_with_small_buffers
from tests.integration.security.test_hostile import MB, memory_bytes
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

PAYLOAD = bytes(100_000)


def flood_through(change, cluster, db, count, changed_after):
    """Publish, and meanwhile call `change` with the channel's leader."""
    with ThreadPoolExecutor(1) as operator:
        for number in range(count):
            db.publish("news", (number, PAYLOAD), timeout=PATIENCE_S)
            if number == changed_after:
                changing = operator.submit(change, cluster.leader_of("news"))
    changing.result()


def test_frozen_subscribers_fail_no_publish_and_cause_no_gap_for_a_healthy_one(full):
    count = 1_500  # more than twice the default backlog
    with (
        LocalCluster(1) as cluster,
        cluster.connect() as db,
        listening(cluster.seeds, "news", count, clients=20) as frozen,
        listening(cluster.seeds, "news", count) as healthy,
    ):
        before, longest_s = memory_bytes(cluster), 0.0
        frozen.send_signal(signal.SIGSTOP)
        for number in range(count):
            began_at = time.monotonic()
            assert db.publish("news", (number, PAYLOAD)) == 21
            longest_s = max(longest_s, time.monotonic() - began_at)
        assert accounts_of(healthy) == [[[0, count - 1]]]
        assert memory_bytes(cluster) - before < 128 * MB
        cluster.stop("n1")  # libzmq still has tracked frames for the frozen ones
        assert "Traceback" not in cluster.logs("n1")
    assert not full or longest_s <= 2


def test_a_burst_reaches_many_subscribers_behind_slow_connections():
    """Together they are far more than the backlog behind, but they share its messages."""
    with (
        LocalCluster(1) as cluster,
        cluster.connect(timeout=PATIENCE_S) as db,
        subscribers_with_small_buffers(db, ["news"] * 30) as sockets,
    ):
        for _ in range(150):
            assert db.publish("news", PAYLOAD) == 30
        time.sleep(1.5)
        db.publish("news", PAYLOAD)
        for socket in sockets:
            received_bytes = 0
            while received_bytes < 151 * len(PAYLOAD):
                assert socket.poll(int(1_000 * PATIENCE_S)), "the burst is incomplete"
                received_bytes += sum(map(len, socket.recv_multipart()))
        assert "subscriber disconnected" not in cluster.logs("n1")


def test_subscribers_with_a_pattern_each_and_credentials_keep_a_node_within_its_limit():
    async def receive(subscription):
        for number in range(80):
            assert (await subscription.get(PATIENCE_S)).payload[0] == number

    async def use(cluster):
        clients = [await cluster.connect_async(timeout=PATIENCE_S) for _ in range(31)]
        subscribed = [await one.subscribe(f"news.[a{index}]*", pattern=True) for index, one in enumerate(clients[1:])]
        before, growth = memory_bytes(cluster), 0
        receiving = asyncio.gather(*map(receive, subscribed))
        for first in (0, 40):
            await clients[0].publish_many("news.all", [(number, PAYLOAD) for number in range(first, first + 40)])
        while not receiving.done():
            growth = max(growth, memory_bytes(cluster) - before)
            await asyncio.sleep(0.05)
        await asyncio.gather(receiving, *(client.close() for client in clients))
        return growth

    with LocalCluster(1, auth=True) as cluster:
        assert asyncio.run(use(cluster)) < 64 * MB  # a copy for each pattern would take 240 MB


@pytest.mark.parametrize("is_relayed", [False, True], ids=["direct", "relayed"])
def test_a_slow_reader_loses_nothing_and_its_flood_fails_no_other_call(is_relayed):
    count = 1_200  # more than the subscription, the buffers and the backlog contain

    def flood(db):
        for number in range(count):
            db.publish("news", (number, PAYLOAD), timeout=PATIENCE_S)

    with LocalCluster(1, auth=is_relayed, subscriber_backlog=4 * MB) as cluster, ExitStack() as stack:
        db = stack.enter_context(cluster.connect())
        key = {"key_file": cluster.new_key_file("reader", subscribe=["news"])} if is_relayed else {}
        news = stack.enter_context(gimmal.connect(cluster.seeds, **key)).subscribe("news")
        quiet = stack.enter_context(cluster.connect()).subscribe("quiet")
        flooding = stack.enter_context(ThreadPoolExecutor(1)).submit(flood, db)
        for number in range(count):
            assert news.get(PATIENCE_S) == ("news", [number, PAYLOAD])
            time.sleep(0.004)
            if number % 100 == 0:
                db.set("key", number)
                assert db.publish("quiet", number) == 1
                assert quiet.get(PATIENCE_S) == ("quiet", number)
        flooding.result()


def test_a_burst_of_short_messages_waits_for_a_subscription_that_is_read_later(gimmal_cluster, gimmal_prefix):
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db, db.subscribe(gimmal_prefix) as news:
        for first in range(0, 50_000, 1_000):
            db.publish_many(gimmal_prefix, range(first, first + 1_000))
        time.sleep(1)
        assert [news.get(PATIENCE_S).payload for _ in range(50_000)] == list(range(50_000))


@pytest.mark.parametrize("pattern", [False, True], ids=["channel", "pattern"])
@pytest.mark.parametrize("change", ["drain", "stop"])
def test_a_planned_change_costs_a_reader_that_is_seconds_behind_no_message(change, pattern):
    count, changed_after = 1_500, 1_000  # by then the subscription is half full, and so is the backlog
    with LocalCluster(4, partitions=4) as cluster, cluster.connect() as db, cluster.connect() as reader:
        news = reader.subscribe("news", pattern=pattern)
        time.sleep(SUBSCRIBED_WITHIN_S)
        with ThreadPoolExecutor(1) as publisher:
            flooding = publisher.submit(flood_through, getattr(cluster, change), cluster, db, count, changed_after)
            for number in range(count):
                assert news.get(PATIENCE_S) == ("news", [number, PAYLOAD])
                time.sleep(0.01 if number < changed_after else 0)
            flooding.result()


def test_a_drain_costs_no_message_although_the_backlog_takes_seconds_to_receive(monkeypatch):
    count, changed_after = 1_900, 1_000  # each leader gets more than its backlog holds
    take = Receiver._take

    def take_slowly(receiver, link, frames, now):
        time.sleep(sum(map(len, frames)) / (10 * MB))
        take(receiver, link, frames, now)

    monkeypatch.setattr(Receiver, "_take", take_slowly)
    with LocalCluster(4, partitions=4) as cluster, cluster.connect() as db, cluster.connect() as reader:
        news = reader.subscribe("news")
        time.sleep(SUBSCRIBED_WITHIN_S)
        with ThreadPoolExecutor(1) as publisher:
            flooding = publisher.submit(flood_through, cluster.drain, cluster, db, count, changed_after)
            for number in range(count):
                assert news.get(PATIENCE_S) == ("news", [number, PAYLOAD])
            flooding.result()


def test_a_callback_that_publishes_to_its_own_flooded_channel_gets_no_gap():
    count, answered, gaps = 800, [], []

    def answer(payload):
        if payload != "answer":
            relay.publish("chat", "answer")
            answered.append(payload[0])
            time.sleep(0.005)

    with LocalCluster(1, subscriber_backlog=4 * MB) as cluster, cluster.connect() as db, cluster.connect() as relay:
        relay.subscribe("chat", answer, on_gap=gaps.append)
        for number in range(count):
            db.publish("chat", (number, PAYLOAD), timeout=PATIENCE_S)
        wait_until(lambda: gaps or len(answered) == count, "all answers")
    assert (gaps, answered) == ([], list(range(count)))


def test_a_callback_that_relays_to_a_slower_subscriber_waits_for_it_and_gets_no_gap():
    count, received, gaps = 2_500, [], []
    has_published = Event()

    def receive(payload):
        received.append(payload[0])
        time.sleep(0 if has_published.is_set() else 0.012)

    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(1, subscriber_backlog=4 * MB))
        db, relay, reader = (stack.enter_context(cluster.connect()) for _ in range(3))
        relay.subscribe("in", lambda payload: relay.publish("out", payload, timeout=PATIENCE_S), on_gap=gaps.append)
        reader.subscribe("out", receive, on_gap=gaps.append)
        for number in range(count):
            db.publish("in", (number, PAYLOAD), timeout=PATIENCE_S)
        has_published.set()
        wait_until(lambda: gaps or len(received) == count, "all messages")
    assert (gaps, received) == ([], list(range(count)))
