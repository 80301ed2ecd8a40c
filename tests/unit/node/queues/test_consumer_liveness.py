"""Detection of lost consumers, with queues that only list the clients with deliveries."""

from typing import Any

import pytest

from gimmal.node.leader.timers import SWEEP_FROM
from gimmal.node.queues.liveness import RECONNECT_S, ConsumerLiveness
from gimmal.store.footprint import Footprint
from gimmal.store.queues import Queues, Settings
from gimmal.wire import limits

ANNA, BEN = b"a" * 16, b"b" * 16


def held_by(*clients: bytes) -> Queues:
    """Return queues with one shard, in which these clients have deliveries."""
    queues = Queues(Footprint())
    (group,) = queues.create(b"s", Settings(), 1).groups.values()
    group.by_client.update({client: {} for client in clients})
    return queues


@pytest.fixture
def led() -> dict[int, Any]:
    return {1: held_by(ANNA), 2: held_by(ANNA, BEN)}


def lost_consumers(
    liveness: ConsumerLiveness, *, until_s: float, step_s: float = 0.25
) -> list[tuple[float, bytes, bool, list[int]]]:
    """Advance the time from 0; return (time, client, whether its retries count, partitions) of each lost consumer."""
    found = []
    for step in range(1, int(until_s / step_s) + 1):
        for client, is_counted, shards in liveness.take_expired(step * step_s):
            found.append((step * step_s, client, is_counted, [partition for partition, _ in shards]))
    return found


def test_a_client_without_keepalives_to_one_leader_has_failed(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_consumer(BEN, 2, b"s", 0.0)
    liveness.on_keepalive(BEN, 3.0)
    assert lost_consumers(liveness, until_s=9.0) == [(5.0, ANNA, True, [1]), (8.0, BEN, True, [2])]
    assert liveness.next_deadline() == float("inf")


def test_a_client_that_never_contacts_a_new_leader_is_lost_but_has_not_failed(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_led(2, 7, 0.0)
    liveness.on_keepalive(BEN, 1.0)
    assert lost_consumers(liveness, until_s=9.0) == [(5.0, ANNA, False, [2]), (6.0, BEN, True, [2])]


def test_a_new_leadership_does_not_delay_the_timeout_for_other_partitions(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_led(2, 7, 2.0)
    liveness.on_keepalive(BEN, 9.0)
    assert lost_consumers(liveness, until_s=9.0) == [(5.0, ANNA, True, [1]), (7.0, ANNA, False, [2])]


def test_the_timeout_of_a_client_continues_at_the_next_leader(led: dict[int, Any]) -> None:
    first, second, third = ConsumerLiveness(led), ConsumerLiveness(led), ConsumerLiveness(led)
    first.on_led(1, 7, 0.0)
    silences = first.silences(1, 2.0)
    assert silences == ((ANNA, 2_000),)
    second.on_last_seen(1, 7, silences, 2.0)
    second.on_led(1, 8, 2.5)
    third.on_last_seen(1, 8, second.silences(1, 4.0), 4.0)
    third.on_led(1, 9, 4.5)
    assert lost_consumers(third, until_s=9.0) == [(5.0, ANNA, False, [1])]


def test_a_leadership_transfer_includes_when_clients_were_last_seen(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_led(2, 7, 0.0)
    liveness.on_keepalive(BEN, 1.5)
    assert liveness.silences(2, 2.0) == ((ANNA, 2_000), (BEN, 500))


@pytest.mark.parametrize(("epoch", "led_at_s"), [(9, 0.5), (8, 5.5)], ids=["another leader in between", "long ago"])
def test_last_seen_times_are_valid_only_for_the_next_epoch_and_a_short_time(
    epoch: int, led_at_s: float, led: dict[int, Any]
) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_last_seen(1, 7, ((ANNA, 4_000),), 0.0)
    liveness.on_led(1, epoch, led_at_s)
    assert [at_s for at_s, *_ in lost_consumers(liveness, until_s=12.0)] == [led_at_s + 5.0]


@pytest.mark.parametrize("led_at_s", [2.0, 4.5])
def test_the_time_since_a_failed_transfer_is_no_silence(led_at_s: float, led: dict[int, Any]) -> None:
    """The old leader has continued in its epoch, and has got the keepalives."""
    liveness = ConsumerLiveness(led)
    liveness.on_last_seen(1, 7, ((ANNA, 750),), 0.0)
    liveness.on_led(1, 8, led_at_s)
    assert [at_s for at_s, *_ in lost_consumers(liveness, until_s=12.0)] == [led_at_s + limits.CLIENT_SILENCE_S]


def test_a_leader_whose_transfer_fails_late_continues_its_own_timeouts(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_last_seen(1, 7, ((ANNA, 1_000),), 0.0)
    liveness.on_led(1, 7, 2.0)
    assert lost_consumers(liveness, until_s=9.0) == [(4.0, ANNA, False, [1])]


def test_a_slow_transfer_still_shows_that_a_client_has_outlived_its_connection(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_keepalive(ANNA, 0.0, b"connection")
    liveness.on_connection_ended(b"connection", 0.0)
    liveness.on_last_seen(1, 7, ((ANNA, 0),), 2.0)
    liveness.on_led(1, 8, 3.5, unwritten_s=10.0)
    assert lost_consumers(liveness, until_s=9.0) == [(8.5, ANNA, False, [1])]


@pytest.mark.parametrize("told_at_s", [0.0, 0.25], ids=["after", "before"])
def test_a_keepalive_to_the_next_leader_overrides_an_older_last_seen_time(
    told_at_s: float, led: dict[int, Any]
) -> None:
    liveness = ConsumerLiveness(led)
    if told_at_s:
        liveness.on_keepalive(ANNA, 0.0)
    liveness.on_last_seen(1, 7, ((ANNA, 4_500),), told_at_s)
    if not told_at_s:
        liveness.on_keepalive(ANNA, 0.0)
    liveness.on_led(1, 8, 0.5)
    assert lost_consumers(liveness, until_s=9.0) == [(5.0, ANNA, False, [1])]


def test_clients_without_deliveries_are_remembered_up_to_a_limit(
    led: dict[int, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CLIENTS_HEARD_MAX", 2)
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    for second in range(3):
        liveness.on_keepalive(b"%016d" % second, second)
    assert list(liveness._heard_at_s) == [ANNA, b"%016d" % 0]
    liveness.on_keepalive(ANNA, 4.0)
    liveness.on_keepalive(BEN, 6.0)
    assert list(liveness._heard_at_s) == [ANNA, BEN]


def test_last_seen_times_of_the_most_silent_clients_fit_into_one_message(
    led: dict[int, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SILENCES_MAX", 1)
    liveness = ConsumerLiveness(led)
    liveness.on_led(2, 7, 0.0)
    liveness.on_keepalive(ANNA, 1.0)
    assert liveness.silences(2, 2.0) == ((BEN, 2_000),)


@pytest.mark.parametrize("pause_s", [3.0, 4.5, 5.0, 5.5, 60.0])
def test_a_suspended_node_reads_pending_keepalives_before_it_expires_clients(
    pause_s: float, led: dict[int, Any]
) -> None:
    for phase in range(20):
        liveness = ConsumerLiveness(led)
        liveness.on_consumer(ANNA, 2, b"s", 0.0)
        liveness.on_consumer(BEN, 2, b"s", 0.0)
        slept_at_s = 0.05 * phase
        woke_at_s = slept_at_s + pause_s
        found = []
        for step in range(161):  # Anna's client has failed; Ben's was suspended too
            now_s = woke_at_s + 0.05 * step
            found += [(now_s, client) for client, *_ in liveness.take_expired(now_s)]
            if step % 20 == 19:
                liveness.on_keepalive(BEN, now_s)
        assert [client for _, client in found] == [ANNA]
        assert found[0][0] <= max(5.0, woke_at_s + 1.5) + 0.05


@pytest.mark.parametrize("pause_s", [0.9, 2.4, 30.0])
def test_a_node_that_is_suspended_again_expires_no_live_client(pause_s: float, led: dict[int, Any]) -> None:
    for phase in range(40):
        liveness = ConsumerLiveness(led)
        liveness.on_consumer(ANNA, 2, b"s", 0.0)
        now_s: float = 3.2
        found: list[Any] = []
        for step in range(120):  # Anna's client is suspended with the node, and sends a keepalive after 1 s
            found += liveness.take_expired(now_s)
            if step % 20 == 19:
                liveness.on_keepalive(ANNA, now_s)
            now_s += 0.05 + (pause_s if step == phase else 0.0)
        assert found == []


def test_a_busy_node_still_expires_clients(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 2, b"s", 0.0)
    looks = [liveness.take_expired(7.0 + 0.9 * step) for step in range(10)]
    assert sum(map(len, looks)) == 1


def test_a_client_that_was_just_expired_is_expired_by_the_next_leader_too(led: dict[int, Any]) -> None:
    """The command may not have been applied to all its deliveries."""
    first, second = ConsumerLiveness(led), ConsumerLiveness(led)
    first.on_led(1, 7, 0.0)
    assert lost_consumers(first, until_s=5.0)
    second.on_last_seen(1, 7, first.silences(1, 5.0), 5.0)
    second.on_led(1, 8, 5.25)
    assert second.take_expired(5.25) == [(ANNA, False, [(1, b"s")])]


def test_many_live_clients_share_the_deadlines_of_their_node() -> None:
    clients = [number.to_bytes(16) for number in range(1_000)]
    liveness = ConsumerLiveness({1: held_by(*clients)})
    for number, client in enumerate(clients):
        liveness.on_consumer(client, 1, b"s", number / 1_000)
    looks, now_s = 0, 1.0
    for second in range(1, 21):
        for number, client in enumerate(clients):
            while liveness.next_deadline() <= second + number / 1_000:
                now_s = liveness.next_deadline()
                assert liveness.take_expired(now_s) == []
                looks += 1
            liveness.on_keepalive(client, second + number / 1_000)
    assert now_s > 15.0
    assert looks <= 20


def test_a_disconnected_client_is_lost_at_once_and_has_not_failed(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_disconnect(ANNA, 0.1)
    liveness.on_keepalive(ANNA, 0.2)  # it was in flight
    assert lost_consumers(liveness, until_s=9.0) == [(0.25, ANNA, False, [1])]


def test_a_consume_request_cancels_an_earlier_disconnect(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_disconnect(ANNA, 0.1)
    liveness.on_consumer(ANNA, 1, b"s", 0.2)
    assert lost_consumers(liveness, until_s=9.0) == [(5.25, ANNA, True, [1])]


@pytest.mark.parametrize("is_counted", [True, False])
def test_a_postponed_expiry_is_reported_again_unchanged(is_counted: bool, led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.postpone(ANNA, 1, b"s", 0.5, is_counted=is_counted)
    liveness.postpone(ANNA, 2, b"s", 0.5, is_counted=is_counted)
    assert lost_consumers(liveness, until_s=9.0) == [(0.5, ANNA, is_counted, [1, 2])]


def test_partitions_that_the_node_no_longer_leads_are_ignored(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    del led[1]
    assert lost_consumers(liveness, until_s=9.0) == [(5.0, ANNA, True, [])]


def test_a_client_is_alive_while_its_connection_is_open(led: dict[int, Any]) -> None:
    """A handler may hold the interpreter lock for long: then no keepalive leaves."""
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_keepalive(ANNA, 1.0, b"first")
    assert lost_consumers(liveness, until_s=30.0) == []
    assert liveness.silences(1, 30.0) == ((ANNA, 0),)
    liveness.on_connection_ended(b"other", 30.0)
    liveness.on_connection_ended(b"first", 30.0)
    assert liveness.take_expired(30.0 + RECONNECT_S - 0.01) == []
    assert liveness.take_expired(30.0 + RECONNECT_S) == [(ANNA, True, [(1, b"s")])]
    assert lost_consumers(liveness, until_s=60.0) == []
    assert liveness.next_deadline() == float("inf")


def test_a_client_that_reconnects_keeps_its_messages(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_keepalive(ANNA, 0.0, b"first")
    liveness.on_connection_ended(b"first", 0.5)
    liveness.on_keepalive(ANNA, 1.0, b"second")
    liveness.on_keepalive(ANNA, 1.1, b"third")
    liveness.on_connection_ended(b"second", 1.2)
    assert lost_consumers(liveness, until_s=20.0) == []


def test_a_client_that_consumes_is_not_lost_before_its_next_keepalive(led: dict[int, Any]) -> None:
    """After a pause, a client may consume before the thread of its keepalives has connected again."""
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_keepalive(ANNA, 0.0, b"first")
    liveness.on_connection_ended(b"first", 3.0)
    liveness.on_consumer(ANNA, 1, b"s", 4.0)
    assert lost_consumers(liveness, until_s=20.0) == [(9.0, ANNA, True, [1])]


def test_a_connection_belongs_to_one_client(led: dict[int, Any]) -> None:
    liveness = ConsumerLiveness(led)
    for number in range(1_000):
        liveness.on_keepalive(b"%016d" % number, 0.0, b"first")
    assert len(liveness._connections) == len(liveness._client_by_connection) == 1


def test_a_client_that_stays_connected_is_not_watched_for_ever_for_deleted_queues(led: dict[int, Any]) -> None:
    """For example, a client may use a new queue for the reply to each request."""
    liveness = ConsumerLiveness(led)
    liveness.on_consumer(ANNA, 1, b"s", 0.0)
    liveness.on_keepalive(ANNA, 0.0, b"first")
    for number in range(3 * SWEEP_FROM):
        shard = b"reply %d" % number
        led[1].create(shard, Settings(), 1)
        liveness.on_consumer(ANNA, 1, shard, 0.0)
        del led[1].shards[shard]
    assert len(liveness._watches[ANNA]) <= SWEEP_FROM + 2
    liveness.on_connection_ended(b"first", 0.0)
    assert lost_consumers(liveness, until_s=9.0) == [(RECONNECT_S, ANNA, True, [1])]
