"""A feed and its flows against simulated nodes: what its requests carry, and what they cost."""

from collections.abc import Callable

import pytest

from gimmal.client.deliveries import Message
from gimmal.client.queues.consumer_core import ConsumerCore, ConsumerOptions
from gimmal.client.queues.feed import ACK, SLOT_WAIT_S, receipt_in
from gimmal.client.queues.settle import Settlement, nack_settlement, settle_one
from gimmal.errors import OperationTimeout
from gimmal.store.queues import commands as queue_commands
from gimmal.wire.messages import Reply
from tests.harness.cluster.fake_network import only_towards
from tests.harness.cluster.queue_world import VALUES, Handle, QueueWorld, RunningFlow, cut_off
from tests.harness.cluster.transactions import Steps
from tests.harness.counts import Counts

pytestmark = pytest.mark.slow

STEP_S = 0.001


class Driver:
    """Runs the flows of a consumer with one slot. Its handler takes no time."""

    def __init__(self, queue: Handle, prefetch: int = 256) -> None:
        self.queue = queue
        self.core = ConsumerCore(
            queue.shards, VALUES, ConsumerOptions("me", "default", 1, None, pass_message=True, prefetch=prefetch)
        )
        self.handler: Callable[[Message], Settlement] = lambda _: ACK
        self.seen: list[int] = []
        self._request: RunningFlow | None = None
        self._batch: RunningFlow | None = None

    def step(self) -> None:
        core, world = self.core, self.queue.client.world
        if self._request is not None and self._request.is_done:
            core.end_request(self._request.result(), world.now)
            self._request = None
        if self._batch is not None and self._batch.is_done:
            core.end_settling(self._batch.result(), world.now)
            self._batch = None
        while (message := core.feed.take(world.now)) is not None:
            self.seen.append(message.payload)
            core.feed.end(message, self.handler(message), world.now)
        if (request := core.start_request(world.now)) is not None:
            self._request = self.queue.begin(request, extra_s=1_000.0)
        if (batch := core.start_settling(world.now)) is not None:
            self._batch = self.queue.begin(batch)
        world.run(STEP_S)

    def handle(self, count: int) -> None:
        """Run until so many messages are handled, and their settlements are answered."""
        for _ in range(5_000):
            self.step()
            if len(self.seen) >= count and self.core.feed.is_flushed:
                return
        pytest.fail(f"{len(self.seen)} of {count} messages were handled")


def queue_with(count: int, group_key: str | None = None, **settings: int) -> Handle:
    queue = QueueWorld().client().queue("q", **settings)
    queue.declare()
    queue.now(queue.produce_many(range(count), group_key=group_key))
    return queue


@pytest.mark.parametrize(("shards", "most"), [(1, 20), (4, 80)])
def test_a_backlog_takes_few_requests_and_acks(shards: int, most: int) -> None:
    queue = queue_with(2_000, shards=shards)
    driver = Driver(queue)
    driver.handle(2_000)
    assert (sorted(driver.seen), queue.counts()) == (list(range(2_000)), Counts(completed=2_000))
    assert len(queue.client.sent_operations(queue_commands.CONSUME)) <= most
    assert len(queue.client.sent_operations(queue_commands.ACK)) <= most


def test_one_worker_keeps_the_order_when_it_returns_messages() -> None:
    queue = queue_with(200)
    driver = Driver(queue)

    def handle(message: Message) -> Settlement:
        if message.payload % 20 == 19:
            queue.client.world.run(2 * SLOT_WAIT_S)
        return ACK

    driver.handler = handle
    driver.handle(200)
    assert queue.client.sent_operations(queue_commands.RELEASE_UNSTARTED)
    assert driver.seen == list(range(200))


def test_an_ack_leaves_behind_the_next_request() -> None:
    queue = queue_with(5, "key")
    driver = Driver(queue, prefetch=0)
    driver.handle(5)
    consumes = {operation[0]: where for where, operation in queue.client.sent_operations(queue_commands.CONSUME)}
    acks = queue.client.sent_operations(queue_commands.ACK)
    assert [consumes[operation[0] - 1] for _, operation in acks] == [where for where, _ in acks]
    assert driver.seen == list(range(5))


def test_a_limited_queue_gives_a_fast_consumer_one_message_at_a_time() -> None:
    queue = queue_with(30, max_in_flight=9)
    driver = Driver(queue)
    driver.handle(30)
    assert [len(deliveries) for *_, deliveries in queue.client.sent_commands(queue_commands.ACK)] == [1] * 30
    assert len(queue.client.sent_operations(queue_commands.CONSUME)) == 31


def test_shards_that_reply_together_fill_no_credit_that_they_withhold() -> None:
    queue = queue_with(30, shards=12, max_lost_consumers=1)
    driver = Driver(queue)
    driver.handle(30)
    for _ in range(100):  # until it waits at all shards, with a credit
        driver.step()
    queue.now(queue.produce_many(range(12)))

    def handle(_: Message) -> Settlement:
        assert not driver.core.feed._ahead, "a crash would make dead letters of these"
        return ACK

    driver.handler = handle
    driver.handle(42)


def test_each_settlement_is_sent_and_none_for_a_message_that_its_handler_has_settled() -> None:
    queue = queue_with(300)
    driver = Driver(queue)

    def handle(message: Message) -> Settlement:
        if message.payload == 200:
            queue.shards.deliveries.remove([receipt_in(message)])
        return ACK if message.payload % 2 else nack_settlement(b"error %d" % message.payload, requeue=False)

    driver.handler = handle
    driver.handle(300)
    assert queue.counts() == Counts(in_progress=1, completed=150, dead_letter=149)


def test_a_shard_that_stays_unreachable_holds_up_the_other_shards_only_once() -> None:
    queue = queue_with(400, shards=4)
    client, driver = queue.client, Driver(queue, prefetch=0)
    world, others = client.world, list[int]()
    assert isinstance(world, QueueWorld)

    def handle(message: Message) -> Settlement:
        if not others:
            others.extend(cut_off(world, client, receipt_in(message).shard)[1])
        return ACK

    driver.handler = handle
    until = world.now + 12.0
    while world.now < until:
        driver.step()
    assert len(driver.seen) == 1 + 100 * sum(shard < 4 for shard in others)


def test_a_retried_ack_succeeds_at_a_shard_that_is_only_slow() -> None:
    queue = queue_with(1, shards=2)
    core, world = Driver(queue).core, queue.client.world
    request = core.start_request(world.now)
    assert request is not None
    core.end_request(queue.now(queue.begin(request)), world.now)
    message = core.feed.take(world.now)
    assert message is not None
    core.feed.end(message, ACK, world.now)
    assert core.start_request(world.now) is not None
    assert core.start_settling(world.now) is not None
    core.end_settling(OperationTimeout("no reply", maybe_applied=True), world.now)
    world.fate = only_towards(Reply, 1.5)
    for _ in range(3):
        world.run(1.0)
        batch = core.start_settling(world.now)
        assert batch is not None
        running = queue.begin(batch)
        world.run(2.0)
        core.end_settling(running.result(), world.now)
    assert core.feed.is_flushed


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_handler_that_runs_on_after_its_ack_loses_no_lease(
    in_transaction: bool, caplog: pytest.LogCaptureFixture
) -> None:
    queue = queue_with(1)
    core = Driver(queue).core
    request = core.start_request(0.0)
    assert request is not None
    messages = queue.now(queue.begin(request))
    core.end_request(messages, 0.0)
    receipt = receipt_in(messages[0])
    if in_transaction:
        steps = Steps(queue.client)
        steps.buffer.ack(queue.shards, receipt)
        queue.now(steps.commit())
    else:
        queue.now(queue.begin(settle_one(queue.shards, queue_commands.ACK, receipt)))
    due = core.renewals.take_due(1_000.0)
    core.renewals.on_renewed(due, queue.now(queue.begin(core.renew(due))), 1_000.0)
    assert (due, core.renewals.take_due(2_000.0), "lease lost" in caplog.text) == ([receipt], [], False)
