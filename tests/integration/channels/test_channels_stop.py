"""A node that is stopped sends its backlog to subscribers that make progress, and waits for no others."""

import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

COUNT, SIZE_BYTES = 800, 100_000  # more than a subscription takes at once, and less than it and the node have together
SUBSCRIBER = """
import sys, time, gimmal
with gimmal.connect(sys.argv[1], timeout=60) as db, db.subscribe("events") as events:
    print(flush=True)
    for number in range(int(sys.argv[2])):
        assert int.from_bytes(events.get(30).payload[:4]) == number
        time.sleep(float(sys.argv[3]))
"""
SENDS_ON = "sends its subscribers their last messages"


@contextmanager
def behind(pause_s):
    """Yield a cluster of one node, and the process of a subscriber for which it has a backlog."""
    with LocalCluster(1, data_dir=True) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        command = [sys.executable, "-c", SUBSCRIBER, cluster.seeds, str(COUNT), str(pause_s)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as subscriber:
            try:
                subscriber.stdout.readline()
                for first in range(0, COUNT, 10):
                    db.publish_many("events", [n.to_bytes(4) + bytes(SIZE_BYTES) for n in range(first, first + 10)])
                yield cluster, subscriber
            finally:
                subscriber.kill()


@pytest.mark.alone
def test_a_slow_subscriber_gets_its_whole_backlog():
    with behind(pause_s=0.012) as (cluster, subscriber):
        cluster._running("n1").send_signal(signal.SIGTERM)
        assert subscriber.wait(2 * PATIENCE_S) == 0
        assert cluster._running("n1").wait(PATIENCE_S) == 0
        assert SENDS_ON in cluster.logs("n1"), "else the test cannot fail"
        cluster.kill("n1")


@pytest.mark.alone
def test_a_second_signal_ends_the_sending():
    with behind(pause_s=0.1) as (cluster, subscriber):
        node = cluster._running("n1")
        node.send_signal(signal.SIGTERM)
        wait_until(lambda: SENDS_ON in cluster.logs("n1"), "the node has closed its files")
        node.send_signal(signal.SIGTERM)
        assert (node.wait(PATIENCE_S), subscriber.poll()) == (0, None)
        cluster.kill("n1")


def test_a_subscriber_that_hangs_does_not_delay_a_stop():
    with behind(pause_s=0.1) as (cluster, subscriber):
        subscriber.send_signal(signal.SIGSTOP)
        time.sleep(3)
        started_at = time.monotonic()
        cluster.stop("n1")
        assert time.monotonic() - started_at < 8, "the node has ended without a second signal"
