"""A consumer that takes messages before the week begins, and makes its next call when the week is over.

Meanwhile a node joins, and becomes the leader of some of these messages. Only the client's keepalives can tell that
node that the consumer is alive. A rival waits on the same queue all week, and would get each second delivery.
"""

import time
from contextlib import ExitStack

import gimmal
from gimmal.client.deliveries import parse_id
from gimmal.testing import LocalCluster
from gimmal.wire.limits import CLIENT_SILENCE_S, LEASE_MS_MAX
from tests.integration.faults.week.journal import OK, Journal, select
from tests.integration.waiting import PATIENCE_S, wait_until

QUEUE = "parcels"
SHARDS = 32
"""Each has one message. The node that joins gets about a quarter of the leaders."""


class QuietConsumer:
    """The consumer and its rival, each with its own client. They are connected until `stack` closes."""

    def __init__(self, stack: ExitStack, url: str, journal: Journal) -> None:
        self._journal = journal
        self._queue, self._rivals_queue = (
            stack.enter_context(gimmal.connect(url, timeout=PATIENCE_S)).queue(
                QUEUE, shards=SHARDS, lease=LEASE_MS_MAX / 1000
            )
            for _ in range(2)
        )
        self._held = [self._take(number) for number in range(SHARDS)]
        self._rivals_queue.start_consumer(lambda message: journal.add("rival got", message.id), pass_message=True)

    def _take(self, number: int) -> gimmal.Message:
        self._queue.produce(number)
        message = self._queue.consume(timeout=PATIENCE_S)
        assert message is not None
        self._journal.add("held", message.id)
        return message

    def finish(self, cluster: LocalCluster) -> None:
        """Note which node leads each message now, and acknowledge them. Call this when all moves are over."""
        for message in self._held:
            shard, _ = parse_id(QUEUE.encode(), message)
            self._journal.add("leader of held", message.id, cluster.leader_of_queue(QUEUE, shard))
        time.sleep(CLIENT_SILENCE_S + 2)  # by then, a new leader has given up each client that it has not heard
        probe = self._rivals_queue.produce("is the rival still waiting?")
        wait_until(
            lambda: any(one.name == probe for one in select(self._journal.read(), "rival got")),
            "the rival has a new message",
            every_s=0.5,
        )
        for message in self._held:
            try:
                self._queue.ack(message)
            except gimmal.GimmalError as error:
                self._journal.add("ack of held", message.id, repr(error))
            else:
                self._journal.add("ack of held", message.id, OK)
