"""The gateway passes the pressure of a slow Redis subscriber on to the publishers."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.slow


def test_a_flood_waits_for_a_subscriber_that_reads_and_not_for_one_that_has_stopped():
    count, payload = 1_500, bytes(100_000)  # more than all buffers on the way contain

    def flood():
        for number in range(count):
            client.publish("news", b"%04d%b" % (number, payload))

    with (
        LocalCluster(1, subscriber_backlog="4mb") as cluster,
        gateway(cluster.seeds) as port,
        redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=None) as client,
        client.pubsub() as reading,
        client.pubsub() as stopped,
        ThreadPoolExecutor(1) as pool,
    ):
        for subscriber in (reading, stopped):
            subscriber.subscribe("news")
            assert subscriber.get_message(timeout=PATIENCE_S)["type"] == "subscribe"
        flooding = pool.submit(flood)
        for number in range(count):
            assert reading.get_message(timeout=PATIENCE_S)["data"][:4] == b"%04d" % number
            time.sleep(0.004)
        flooding.result()
