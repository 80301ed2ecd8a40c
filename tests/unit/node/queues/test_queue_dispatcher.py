"""The queue dispatcher of a leader: waiting consumers, grants, leases and redelivery."""

import pytest

from gimmal.node.queues import wait_queue as rules
from gimmal.store.keys import WATCH
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import QUEUE_STATS
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS
from gimmal.wire.messages import Disconnect, KeepAlive, Refusal
from tests.harness.cluster.data_planes import CLUSTER
from tests.harness.cluster.replicated_queue import ANNA, BEN, NOTHING, SHARD, ReplicatedQueue
from tests.harness.commands import consume_command


@pytest.fixture
def queue() -> ReplicatedQueue:
    return ReplicatedQueue()


def test_a_consumer_gets_ready_messages(queue: ReplicatedQueue) -> None:
    queue.produce(b"one", b"two")
    assert queue.got(queue.consume()) == [b"one"]
    assert queue.got(queue.consume(most=5)) == [b"two"]
    assert queue.stats()["in_progress"] == 2


def test_a_consumer_waits_for_the_next_message(queue: ReplicatedQueue) -> None:
    waiting = queue.consume()
    assert queue.got(waiting) == NOTHING
    queue.produce(b"late")
    assert queue.got(waiting) == [b"late"]


def test_a_consumer_gets_an_empty_reply_after_its_wait(queue: ReplicatedQueue) -> None:
    waiting = queue.consume(wait_ms=2_000)
    queue.wait(1.75, ANNA)
    assert queue.got(waiting) == NOTHING
    queue.wait(0.5, ANNA)
    assert queue.got(waiting) == []
    queue.produce(b"later")
    assert queue.stats()["pending"] == 1


def test_a_consume_without_a_wait_gets_its_reply_at_once(queue: ReplicatedQueue) -> None:
    assert queue.got(queue.consume(wait_ms=0)) == []


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_waiting_consumers_are_served_in_order_and_no_others_are_woken(names: tuple[str, ...]) -> None:
    queue = ReplicatedQueue(*names)
    first, second, third = queue.consume(), queue.consume(BEN), queue.consume()
    grants = queue.planes[queue.leader].counters[COMMANDS[queue_commands.GRANT].name]
    queue.produce(b"one", b"two")
    assert [queue.got(number) for number in (first, second, third)] == [[b"one"], [b"two"], NOTHING]
    assert queue.planes[queue.leader].counters[COMMANDS[queue_commands.GRANT].name] == grants + 2


def test_messages_are_divided_among_waiting_consumers(queue: ReplicatedQueue) -> None:
    first, second = queue.consume(most=2), queue.consume(BEN, most=2)
    queue.produce(b"one", b"two", b"three")
    assert [queue.got(first), queue.got(second)] == [[b"one", b"two"], [b"three"]]


def test_a_repeated_consume_gets_the_same_messages_and_waits_once(queue: ReplicatedQueue) -> None:
    queue.produce(b"one", b"two")
    assert queue.got(queue.consume(request=77)) == [b"one"]
    assert queue.got(queue.consume(request=77)) == [b"one"]
    last = queue.consume(request=78)
    waiting, again = queue.consume(request=79), queue.consume(request=79)
    queue.produce(b"three", b"four")
    assert [queue.got(last), queue.got(waiting), queue.got(again)] == [[b"two"], NOTHING, [b"three"]]
    assert queue.stats()["pending"] == 1


def test_a_cancelled_consume_gets_no_message(queue: ReplicatedQueue) -> None:
    waiting = queue.consume(request=7)
    assert queue.call(queue_commands.CANCEL, b"default", ANNA, 7) == 0
    queue.produce(b"one")
    assert queue.got(waiting) == NOTHING
    assert queue.stats()["pending"] == 1


def test_messages_granted_to_a_cancelled_consume_are_requeued_without_a_failure(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume(request=7)
    assert queue.call(queue_commands.CANCEL, b"default", ANNA, 7) == 1
    row = queue.rows(queue.consume(BEN))[0]
    assert (row[2], row[3]) == (1, 0)  # the first visible attempt, and no retry


def test_a_consume_that_arrives_after_its_cancellation_gets_nothing(
    queue: ReplicatedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "CANCELLED_MAX", 2)
    for request in (7, 8, 9):
        queue.call(queue_commands.CANCEL, b"default", ANNA, request)
    queue.produce(b"one")
    assert queue.got(queue.consume(request=9)) == []
    assert queue.got(queue.consume(request=8)) == []
    assert queue.got(queue.consume(BEN, request=8)) == [b"one"]
    queue.produce(b"two")
    assert queue.got(queue.consume(request=7)) == [b"two"], "a limited number of cancellations is remembered"


def test_a_cancellation_at_an_isolated_leader_leaves_no_entry_in_its_log(
    queue: ReplicatedQueue,
) -> None:
    planes = queue.planes
    queue.produce(b"one")
    queue.consume(request=7)
    planes.cuts.add("n1")
    planes["n1"].on_lease(planes.now - 5.0)
    planes.now += 5.0
    last = planes.replica("n1", SHARD).log.last
    for request, expected in ((6, 0), (7, Refusal.OVERLOADED)):
        assert queue.call(queue_commands.CANCEL, b"default", ANNA, request) == expected
    assert planes.replica("n1", SHARD).log.last == last
    planes.cuts.clear()
    planes["n1"].on_lease(planes.now + 5.0)
    assert queue.call(queue_commands.CANCEL, b"default", ANNA, 7) == 1


def test_a_consume_fails_if_its_group_was_deleted_before_its_first_message(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.call(queue_commands.CREATE_GROUP, b"default")
    queue.planes.send("n1", (queue_commands.DELETE_GROUP, SHARD, b"default"))
    assert queue.got(queue.consume()) == Refusal.GROUP_DELETED
    queue.call(queue_commands.CREATE_GROUP, b"default")
    waiting = queue.consume()
    queue.produce(b"two")
    assert queue.got(waiting) == [b"two"]


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_messages_of_a_closed_client_are_requeued_at_once_without_a_failure(
    names: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_MAX", 2)
    queue = ReplicatedQueue(*names)
    queue.produce(*[b"x"] * 5)
    queue.consume(most=5)
    gone = queue.consume()
    plane, instant = queue.planes[queue.leader], queue.planes.instant()
    plane.receive(b"peer", Disconnect(CLUSTER, 0, 0, 1, ANNA), instant)
    plane.receive(b"peer", KeepAlive(CLUSTER, 0, 0, 0, ANNA), instant)  # it was on its way
    queue.wait(0.5)
    assert queue.got(gone) == []
    rows = queue.rows(queue.consume(BEN, most=9))
    assert [(row[2], row[3]) for row in rows] == [(2, 0)] * 5


def test_a_late_grant_is_requeued_without_a_failure(queue: ReplicatedQueue) -> None:
    planes = queue.planes
    queue.produce(b"one")
    planes.cuts |= {"n3"}
    number = queue.consume(wait_ms=1_000)
    planes.now += 7.0
    planes.cuts.clear()
    planes.adopt()
    queue.wait(2.0, ANNA)
    assert queue.got(number) == NOTHING
    stats = queue.stats()
    assert (stats["pending"], stats["in_progress"], stats["delayed"]) == (1, 0, 0)


def test_an_expired_lease_counts_as_a_failure(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    given = queue.consume()
    queue.wait(29.5, ANNA)
    assert queue.stats()["in_progress"] == 1
    queue.wait(1.0, ANNA)
    assert queue.stats()["in_progress"] == 0
    queue.wait(1.0, ANNA)
    again = queue.consume(BEN)
    assert [(row[2], row[3]) for row in queue.rows(again)] == [(2, 1)]
    assert queue.call(queue_commands.ACK, b"default", *queue.held(given)) == (queue_commands.Outcome.STALE,)
    assert queue.call(queue_commands.ACK, b"default", *queue.held(again)) == (queue_commands.Outcome.DONE,)


@pytest.mark.slow
def test_an_extended_lease_expires_later(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    given = queue.consume()
    queue.wait(25.0, ANNA)
    assert queue.call(queue_commands.EXTEND, b"default", *queue.held(given), 60_000) == (queue_commands.Outcome.DONE,)
    queue.wait(50.0, ANNA)
    assert queue.stats()["in_progress"] == 1
    queue.wait(11.0, ANNA)
    assert queue.stats()["in_progress"] == 0


def test_a_lease_that_was_extended_in_time_stays_valid_if_the_extension_commits_late(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    given = queue.consume()
    queue.wait(29.5, ANNA)
    planes = queue.planes
    planes.cuts |= {"n3"}
    (extended,) = planes.send(queue.leader, (queue_commands.EXTEND, SHARD, b"default", *queue.held(given), 60_000))
    queue.wait(1.0, ANNA)
    assert queue.got(extended) == NOTHING
    planes.cuts.clear()
    planes.adopt()
    queue.wait(3.0, ANNA)
    assert queue.rows(extended) == (queue_commands.Outcome.DONE,)
    assert queue.stats()["in_progress"] == 1


def test_a_lease_can_be_extended_just_before_it_expires(queue: ReplicatedQueue) -> None:
    """The expiry is proposed while the extension is in the log but not committed."""
    queue.produce(b"one")
    given = queue.consume()
    queue.wait(29.9, ANNA)
    planes = queue.planes
    (extending,) = planes.send("n1", (queue_commands.EXTEND, SHARD, b"default", *queue.held(given), 10_000))
    planes.now += 0.2
    planes["n1"].tick(planes.instant())
    planes.settle()
    assert planes.replies[extending] == (queue_commands.Outcome.DONE,)
    queue.wait(9.0, ANNA)
    assert queue.stats()["in_progress"] == 1
    queue.wait(1.5, ANNA)
    assert queue.stats()["in_progress"] == 0


@pytest.mark.slow
def test_a_node_that_leads_again_restarts_all_leases(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume()
    queue.wait(10.0, ANNA)
    queue.elect("n2")
    queue.wait(10.0, ANNA)
    queue.elect("n1")
    queue.wait(29.0, ANNA)
    assert queue.stats()["in_progress"] == 1
    queue.wait(1.5, ANNA)
    assert queue.stats()["in_progress"] == 0


def test_a_lease_can_be_shortened(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    given = queue.consume()
    queue.call(queue_commands.EXTEND, b"default", *queue.held(given), 1_000)
    queue.wait(1.5, ANNA)
    assert queue.stats()["in_progress"] == 0


def test_messages_of_a_lost_consumer_are_redelivered_without_a_failure(queue: ReplicatedQueue) -> None:
    queue.produce(b"one", b"two")
    queue.consume(ANNA), queue.consume(BEN)
    waiting = queue.consume(BEN, wait_ms=60_000)
    queue.wait(4.5, BEN)
    assert queue.got(waiting) == NOTHING
    queue.wait(2.0, BEN)
    assert [(row[-1], row[2], row[3]) for row in queue.rows(waiting)] == [(b"one", 2, 0)]
    assert queue.stats()["in_progress"] == 2


def test_a_client_without_keepalives_is_lost_after_the_timeout_and_not_earlier(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume(ANNA)
    queue.wait(limits.CLIENT_SILENCE_S - 0.05, BEN)
    assert queue.stats()["in_progress"] == 1
    queue.wait(0.1, BEN)
    assert queue.stats()["in_progress"] == 0


def test_a_lost_client_does_not_wait_for_messages(queue: ReplicatedQueue) -> None:
    queue.consume(ANNA, wait_ms=60_000)
    queue.wait(6.5)
    queue.produce(b"one")
    assert queue.stats()["pending"] == 1


def test_a_delayed_message_wakes_a_waiting_consumer_when_it_is_due(queue: ReplicatedQueue) -> None:
    queue.produce(b"soon", delay_ms=2_000)
    assert queue.stats()["delayed"] == 1
    waiting = queue.consume()
    queue.wait(1.5, ANNA)
    assert queue.got(waiting) == NOTHING
    queue.wait(1.0, ANNA)
    assert queue.got(waiting) == [b"soon"]


def test_a_failed_message_wakes_a_waiting_consumer_after_its_backoff(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    given = queue.consume()
    waiting = queue.consume()
    queue.call(queue_commands.NACK, b"default", *queue.held(given), (True, None), b"no")
    assert queue.got(waiting) == NOTHING
    queue.wait(1.0, ANNA)
    assert queue.got(waiting) == [b"one"]


def test_a_message_that_is_released_for_later_lets_others_pass(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.produce(b"two")
    given = queue.consume()
    queue.call(queue_commands.RELEASE_LATER, b"default", *queue.held(given), 1_000)
    assert queue.got(queue.consume()) == [b"two"]
    waiting = queue.consume()
    assert queue.got(waiting) == NOTHING
    queue.wait(1.5, ANNA)
    assert queue.got(waiting) == [b"one"]


@pytest.mark.slow
def test_consumers_keep_their_deliveries_in_a_failover(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    given = queue.consume()
    queue.fail_over()
    queue.wait(20.0, ANNA)
    assert queue.stats()["in_progress"] == 1
    assert queue.call(queue_commands.ACK, b"default", *queue.held(given)) == (queue_commands.Outcome.DONE,)
    assert queue.stats() == {**queue.stats(), "completed": 1, "redelivered": 0}


@pytest.mark.slow
def test_leases_restart_with_a_new_leader(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume()
    queue.wait(20.0, ANNA)
    queue.fail_over()
    queue.wait(29.5, ANNA)
    assert queue.stats()["in_progress"] == 1
    queue.wait(1.0, ANNA)
    assert queue.stats()["in_progress"] == 0


@pytest.mark.slow
def test_a_consumer_that_is_lost_in_a_failover_causes_no_failure(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume(ANNA)
    queue.fail_over()
    waiting = queue.consume(BEN, wait_ms=60_000)
    queue.wait(limits.CLIENT_SILENCE_S + 1.0, BEN)
    assert [(row[2], row[3]) for row in queue.rows(waiting)] == [(2, 0)]


def test_waiting_consumers_are_redirected_when_the_leader_changes(queue: ReplicatedQueue) -> None:
    planes = queue.planes
    waiting = queue.consume()
    planes.change(leader="n2")
    planes.adopt("n1")
    assert planes.replies[waiting] == Refusal.MOVED


def test_a_new_leader_returns_the_messages_that_its_predecessor_granted(
    queue: ReplicatedQueue,
) -> None:
    queue.produce(b"one")
    queue.consume(request=9)
    queue.fail_over()
    assert queue.got(queue.consume(request=9)) == [b"one"]
    assert queue.stats()["redelivered"] == 0


def test_waiting_consumes_are_refused_when_their_group_is_deleted(queue: ReplicatedQueue) -> None:
    queue.call(queue_commands.CREATE_GROUP, b"audit")
    waiting = [queue.consume(wait_ms=60_000), queue.consume(BEN, wait_ms=60_000)]
    queue.call(queue_commands.DELETE_GROUP, b"audit")
    assert [queue.got(number) for number in waiting] == [NOTHING, NOTHING]
    queue.call(queue_commands.DELETE_GROUP, b"default")
    assert [queue.got(number) for number in waiting] == [Refusal.GROUP_DELETED] * 2


def test_consumers_keep_waiting_while_too_few_replicas_are_in_sync(queue: ReplicatedQueue) -> None:
    planes = queue.planes
    queue.produce(b"one")
    for plane in planes.planes.values():
        plane.on_lease(-1.0)
    everybody = planes.in_sync("n1", "n2", "n3")
    planes.change(in_sync=planes.in_sync("n1"))
    planes.adopt("n1")
    waiting = queue.consume(wait_ms=60_000)
    assert queue.got(waiting) == NOTHING
    planes.change(in_sync=everybody)
    planes.adopt()
    queue.wait(2.0, ANNA)
    assert queue.got(waiting) == [b"one"]


def test_an_error_names_the_missing_queue_or_group(queue: ReplicatedQueue) -> None:
    other = consume_command(SHARD, b"nobody", (ANNA, b"w"), request=1, count=1)
    assert queue.planes.call("n1", other) == [Refusal.NO_GROUP]
    assert queue.planes.call("n1", (QUEUE_STATS, b"{nowhere/0}", b"default")) == [Refusal.NO_QUEUE]


def test_messages_of_a_group_key_are_handled_one_at_a_time(queue: ReplicatedQueue) -> None:
    queue.produce(b"a1", b"a2", group_key=b"a")
    queue.produce(b"b1", group_key=b"b")
    first = queue.consume()
    others = queue.consume(BEN, most=5)
    waiting = queue.consume(BEN)
    assert [queue.got(first), queue.got(others), queue.got(waiting)] == [[b"a1"], [b"b1"], NOTHING]
    queue.call(queue_commands.ACK, b"default", *queue.held(first))
    assert queue.got(waiting) == [b"a2"]


def test_a_client_without_deliveries_here_gets_time_to_send_a_keepalive(queue: ReplicatedQueue) -> None:
    """Its id is known from earlier, and it sent no keepalives while another node led."""
    queue.produce(b"one")
    queue.consume()
    queue.elect("n2")
    queue.wait(4.75, ANNA)
    queue.elect("n1")
    queue.wait(0.75)
    queue.wait(2.0, ANNA)
    assert queue.stats()["in_progress"] == 1


@pytest.mark.slow
def test_a_client_is_lost_although_its_queue_was_lost_before(queue: ReplicatedQueue) -> None:
    queue.consume(wait_ms=60_000)
    planes = queue.planes
    planes.change(leader="n1", reset_epoch=planes.table.partitions[0].epoch + 1)
    planes.adopt()
    planes.settle()
    queue.wait(7.0)
    assert queue.call(QUEUE_STATS, b"default") == Refusal.NO_QUEUE


def test_a_client_that_was_only_silent_gets_an_empty_reply_to_its_waiting_consume(queue: ReplicatedQueue) -> None:
    waiting = queue.consume(wait_ms=60_000)
    queue.wait(6.0)
    assert queue.got(waiting) == []
    queue.produce(b"one")
    assert queue.got(queue.consume()) == [b"one"]


def test_messages_on_their_way_to_a_lost_client_are_redelivered(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.planes.cuts |= {"n3"}
    waiting = queue.consume(wait_ms=60_000)
    queue.wait(6.0)
    queue.planes.cuts.clear()
    queue.wait(1.0)
    assert queue.got(waiting) == []
    assert queue.got(queue.consume(BEN)) == [b"one"]


def test_a_consume_at_a_leader_that_is_not_ready_waits_for_its_full_time(queue: ReplicatedQueue) -> None:
    planes = queue.planes
    planes.change(leader="n2")
    planes.adopt()
    queue.leader = "n2"
    command = consume_command(SHARD, b"default", (ANNA, b"worker"), request=1, count=1, wait_ms=60_000)
    (waiting,) = planes.send("n2", command, milliseconds_left=65_000)
    planes.send("n2", (QUEUE_STATS, SHARD, b"default"), milliseconds_left=1_000)
    queue.wait(3.0, ANNA)
    queue.produce(b"one")
    assert queue.got(waiting) == [b"one"]


def test_no_message_goes_to_a_connection_that_has_ended(queue: ReplicatedQueue) -> None:
    """The client may have been killed while it waited. If it was not, it sends the request again."""
    ended: set[bytes] = set()
    queue.planes["n1"].watch_connections(lambda peer: peer not in ended, lambda peer: None)
    first = queue.consume(ANNA)
    ended.add(b"peer")
    queue.produce(b"a")
    assert queue.got(first) == NOTHING
    assert (queue.stats()["pending"], queue.stats()["in_progress"]) == (1, 0)
    ended.clear()
    second = queue.consume(BEN)
    assert [(row[2], row[3]) for row in queue.rows(second)] == [(1, 0)], "the first attempt, without a failure"


def test_the_end_of_a_connection_redelivers_what_its_client_holds(queue: ReplicatedQueue) -> None:
    ended: set[bytes] = set()
    plane = queue.planes["n1"]
    plane.watch_connections(lambda peer: peer not in ended, lambda peer: None)
    queue.produce(b"a")
    queue.consume(ANNA)
    queue.wait(1.0, ANNA)
    queue.wait(20.0)
    assert queue.stats()["in_progress"] == 1, "its client is connected, so it is alive"
    ended.add(b"peer")
    plane.on_connection_ended(b"peer", queue.planes.instant())
    plane.receive(b"peer", KeepAlive(CLUSTER, 0, 0, 0, ANNA), queue.planes.instant())  # it was on its way
    queue.wait(2.0)
    assert queue.stats()["in_progress"] == 0


def test_a_late_request_does_not_delay_the_loss_of_its_client(queue: ReplicatedQueue) -> None:
    ended: set[bytes] = set()
    plane = queue.planes["n1"]
    plane.watch_connections(lambda peer: peer not in ended, lambda peer: None)
    queue.produce(b"a")
    queue.consume(ANNA)
    queue.wait(1.0, ANNA)
    ended.add(b"peer")
    plane.on_connection_ended(b"peer", queue.planes.instant())
    queue.consume(ANNA)
    queue.wait(2.0)
    assert queue.stats()["in_progress"] == 0


@pytest.mark.slow
def test_the_watches_of_a_client_leave_room_for_its_consumers() -> None:
    queue = ReplicatedQueue("n1")
    watches = [(WATCH, b"key", 0, number, 60_000) for number in range(1, limits.CONSUMES_BYTES_MAX // 1_024 + 10)]
    assert queue.planes.call("n1", *watches)[-1] == Refusal.OVERLOADED
    waiting = queue.consume()
    queue.produce(b"one")
    assert queue.got(waiting) == [b"one"]


@pytest.mark.slow
def test_a_consume_that_need_not_wait_is_served_although_too_many_others_do() -> None:
    queue = ReplicatedQueue("n1")
    queue.call(queue_commands.CREATE_GROUP, b"default")
    queue.produce(b"one")
    queue.call(queue_commands.CREATE_GROUP, b"empty")
    requests = range(100, limits.CONSUMES_BYTES_MAX // 1_024 + 110)
    others = [
        consume_command(SHARD, b"empty", (BEN, b"worker"), request=request, count=1, wait_ms=5_000)
        for request in requests
    ]
    assert queue.planes.call("n1", *others)[-1] == Refusal.OVERLOADED
    assert queue.got(queue.consume()) == [b"one"]
    assert queue.got(queue.consume(wait_ms=0)) == []
    assert queue.got(queue.consume()) == Refusal.OVERLOADED


@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize("is_empty", [False, True])
def test_a_grant_does_not_answer_a_consume_that_was_refused_meanwhile(is_repeated: bool, is_empty: bool) -> None:
    """A node that is registered again serves its partitions in the same epoch, with the GRANTs that are in progress."""
    queue = ReplicatedQueue(lease_ms=3_000)
    planes, consume = (
        queue.planes,
        consume_command(SHARD, b"default", (ANNA, b"worker"), request=9, count=1, wait_ms=9_000),
    )
    (number,) = queue.produce(b"one")
    if is_empty:
        planes.send("n1", (queue_commands.CANCEL_MESSAGE, SHARD, number))
    (refused,) = planes.send("n1", consume)
    planes["n1"].adopt(planes.table, 0, planes.instant())
    planes.adopt("n1")
    repeated = planes.send("n1", consume)[0] if is_repeated else 0
    planes.settle()
    if is_empty:
        queue.produce(b"one")
    assert (queue.got(refused), queue.got(repeated)) == (Refusal.MOVED, [b"one"] if is_repeated else NOTHING)
    queue.wait(3.25, ANNA)
    assert queue.stats()["in_progress"] == planes["n1"].status()["consume_bytes"] == 0
