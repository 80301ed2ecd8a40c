"""Exactly-once writes across failovers: write sessions, operation numbers and low watermarks."""

import random
from dataclasses import replace
from random import Random

import pytest

from gimmal.errors import NotEnoughReplicas, OperationTimeout, Overloaded, Unavailable
from gimmal.store import keys as kv
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Incarnation
from gimmal.wire.messages import FetchTable, Message, Refusal, Reply, Request, TableRows
from tests.harness.cluster.fake_network import CLUSTER, DROP, FakeClient, Outcome, only_towards
from tests.harness.cluster.replicated_network import Trio, client_with_counters

SEEDS = ["h1:1", "h2:1", "h3:1"]


@pytest.fixture
def trio() -> Trio:
    return Trio()


def other_leader(trio: Trio, key: str) -> dict[int, str]:
    """Return another in-sync replica as leader for the partition of a key."""
    row = trio.table.partitions[trio.partition(key)]
    return {trio.partition(key): next(member.name for member in row.in_sync if member.name != row.leader)}


def refuse(trio: Trio, client: FakeClient, outcome: Outcome, refusal: Refusal, address: str = "") -> None:
    """Deliver a refusal of the last attempt of an operation."""
    number = outcome.call.first
    reply = Reply(CLUSTER, 1, 0, 1, 0, (), (), ((number, int(refusal), "because"),))
    client.finished(client.core.receive(address or trio.leader_address("key"), reply, trio.now))


# -- sessions -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_all_write_sessions_are_opened_once_in_one_round_trip(trio: Trio) -> None:
    client = trio.connect()
    keys = [f"key{i}" for i in range(200)]
    partitions = {trio.partition(key) for key in keys}
    outcomes = [client.incr(key) for key in keys] + [client.get("other")]
    trio.run(0.5)
    assert [outcome.result() for outcome in outcomes] == [1] * 200 + [None]
    opened = client.operations(OPEN_SESSION)
    assert {operation[1] for _, operation in opened} == partitions
    assert len(opened) == len(partitions) == client.core.counters["sessions_opened"]
    assert len(client.sent(Request)) == 3 + 3
    client.requests.clear()
    outcomes = [client.incr(key) for key in keys]
    trio.run(0.5)
    assert [outcome.result() for outcome in outcomes] == [2] * 200
    assert client.operations(OPEN_SESSION) == []


def test_reads_need_no_write_session(trio: Trio) -> None:
    client = trio.connect()
    client.get("key"), client.get_any("key")
    trio.run(0.5)
    assert [operation[3:5] for _, operation in client.operations(kv.GET)] == [(0, 0)] * 2
    assert client.operations(OPEN_SESSION) == []


def test_a_session_request_is_retried_with_the_same_number(trio: Trio) -> None:
    client = trio.connect()
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.5)
    trio.fate = lambda address, message: 0.001
    trio.run(1.0)
    assert outcome.result() == 1
    assert len({operation[0] for _, operation in client.operations(OPEN_SESSION)}) == 1


def test_the_first_of_several_late_replies_to_a_session_request_counts(trio: Trio) -> None:
    replies: list[Reply] = []

    def delay_replies(address: str, message: Message) -> float:
        if isinstance(message, Reply):
            replies.append(message)
            return 2.0
        return 0.001

    client = trio.connect()
    trio.fate = delay_replies
    outcome = client.incr("key")
    trio.run(10.0)
    assert outcome.result() == 1
    assert outcome.ended_at == [pytest.approx(outcome.started_at + 4.0, abs=0.1)]
    (number,) = {operation[0] for _, operation in client.operations(OPEN_SESSION)}
    first, *later = [reply.results[0] for reply in replies if list(reply.numbers) == [number]]
    assert later, "the request was sent again"
    assert first not in later, "each attempt opens another session"
    assert {operation[3] for _, operation in client.operations(kv.INCR)} == {first}
    assert client.core.counters["sessions_opened"] == 1


def test_a_session_request_goes_to_the_new_leader(trio: Trio) -> None:
    client = trio.connect()
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.1)
    trio.become(trio.with_leaders(other_leader(trio, "key")))
    trio.fate = lambda address, message: 0.001
    client.look()
    trio.run(0.2)
    assert outcome.result() == 1
    assert len({address for address, _ in client.operations(OPEN_SESSION)}) == 2


def test_a_write_that_waits_for_a_session_fails_as_not_applied(trio: Trio) -> None:
    client = trio.connect()
    trio.fate = only_towards(Request, DROP)
    outcome = client.incr("key", timeout=2.0)
    trio.run(3.0)
    error = outcome.error()
    assert isinstance(error, OperationTimeout)
    assert not error.maybe_applied
    assert "to the request for a write session, so it was not sent" in str(error)
    trio.fate = lambda address, message: 0.001
    later = client.incr("key", timeout=2.0)
    trio.run(1.0)
    assert later.result() == 1


def test_writes_fail_with_the_error_of_their_session(trio: Trio) -> None:
    client = trio.connect()
    for refusal, kind in (
        (Refusal.NOT_ENOUGH_REPLICAS, NotEnoughReplicas),
        (Refusal.OVERLOADED, Overloaded),
        (Refusal.SESSION_EXPIRED, Unavailable),
    ):
        trio.refuse = lambda number, refusal=refusal: refusal  # type: ignore[misc]
        outcome = client.incr("key", timeout=3.0)
        trio.run(4.0)
        assert type(outcome.error()) is kind
        assert "incr (partition" in str(outcome.error())
        assert outcome.ended_at == [pytest.approx(outcome.started_at + 3.0)]
    assert len(client.operations(OPEN_SESSION)) < 40
    trio.refuse = lambda number: None
    trio.run(100.0)
    count = len(client.operations(OPEN_SESSION))
    trio.run(100.0)
    assert len(client.operations(OPEN_SESSION)) == count  # no write waits for a session


def test_an_expired_session_is_replaced(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.close_sessions("key")
    outcomes = [client.incr("key") for _ in range(10)]
    trio.run(0.5)
    assert [outcome.result() for outcome in outcomes] == list(range(2, 12))
    assert client.core.counters["sessions_expired"] == 1
    assert client.core.counters["sessions_opened"] == 2


def test_a_write_in_flight_is_not_retried_after_its_session_has_expired(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.5)
    trio.close_sessions("key")
    trio.fate = lambda address, message: 0.001
    trio.run(1.0)  # it is sent again after a second
    error = outcome.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied
    assert outcome.ended_at[0] - outcome.started_at < 1.1
    after = client.incr("key")
    trio.run(1.0)
    assert after.result() == 3


def test_a_refused_write_is_not_retried_after_its_session_has_expired(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    uncertain = client.incr("key")
    trio.run(0.5)
    assert trio.value("key") == 2
    trio.fate = lambda address, message: 0.001
    trio.refuse = lambda number: Refusal.UNDECIDED if number == uncertain.call.first else None
    trio.run(0.6)  # it was sent again and refused, and waits
    trio.close_sessions("key")
    second = client.incr("key")
    trio.run(0.02)
    assert second.result() == 3
    error = uncertain.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied
    trio.refuse = lambda number: None
    trio.run(5.0)
    assert trio.value("key") == 3


def test_writes_in_flight_are_not_retried_in_the_next_session(trio: Trio) -> None:
    """The reply to the first write is lost. The second is refused because the session has expired."""
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    lost = client.incr("key")
    trio.run(0.5)
    trio.close_sessions("key")
    trio.fate = lambda address, message: 0.001
    second = client.incr("key")
    trio.run(0.2)
    assert second.result() == 3
    trio.run(3.0)
    assert isinstance(lost.error(), OperationTimeout)
    assert trio.value("key") == 3


@pytest.mark.slow
def test_a_late_refusal_for_an_old_session_does_not_end_the_new_one(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.close_sessions("key")
    trio.fate = only_towards(Request, DROP)
    slow = client.incr("key")
    trio.run(0.0)
    trio.fate = lambda address, message: 0.001
    fast = client.incr("key")
    trio.run(0.2)
    assert fast.result() == 2
    refuse(trio, client, slow, Refusal.SESSION_EXPIRED)
    trio.run(0.2)
    assert slow.result() == 3
    assert client.core.counters["sessions_expired"] == 1


# -- numbers and low watermarks -----------------------------------------------------------------------------


@pytest.mark.slow
def test_at_most_256_writes_of_a_partition_are_in_flight(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcomes = [client.incr("key") for _ in range(1_000)]
    trio.run(0.5)
    assert len(client.operations(kv.INCR)) == 256
    other = client.incr("elsewhere")
    trio.fate = lambda address, message: 0.001
    trio.run(3.0)
    assert other.result() == 1
    assert [outcome.result() for outcome in outcomes] == list(range(2, 1_002))
    assert client.core.counters["overloaded"] == 0


@pytest.mark.slow
def test_a_write_that_stayed_in_the_queue_fails_as_not_sent(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcomes = [client.incr("key", timeout=2.0) for _ in range(300)]
    trio.run(3.0)
    errors = [outcome.error() for outcome in outcomes]
    assert [getattr(error, "maybe_applied", None) for error in errors] == [True] * 256 + [False] * 44
    assert "to 256 earlier writes, so it was not sent" in str(errors[-1])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_low_watermark_rises_and_stays_below_pending_numbers(seed: int) -> None:
    trio = Trio(seed)
    client = trio.connect()
    rng = random.Random(seed)
    trio.fate = lambda address, message: DROP if rng.random() < 0.2 else rng.uniform(0, 0.3)
    outcomes: list[Outcome] = []
    for _ in range(100):
        outcomes += [client.incr("key") for _ in range(rng.randint(0, 9))]
        since = len(client.requests)
        trio.run(rng.uniform(0.0, 0.05))
        for request in client.sent(Request, since):
            is_open = [outcome.call.first for outcome in outcomes if not outcome.is_done]
            for number, _, _, session, low_watermark, command in request.operations:
                if command[0] == kv.INCR:
                    assert session > 0
                    assert 0 < low_watermark <= number
                    assert low_watermark <= min(is_open, default=low_watermark)
    trio.fate = lambda address, message: 0.001
    trio.run(10.0)
    last = client.incr("key")
    trio.run(1.0)
    assert last.is_done
    (_, operation) = client.operations(kv.INCR)[-1]
    assert operation[4] == operation[0]


# -- sent again ---------------------------------------------------------------------------------------------


def test_a_retried_write_gets_its_first_result(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.5)
    assert trio.value("key") == 2
    trio.fate = lambda address, message: 0.001
    trio.run(0.6)
    assert outcome.result() == 2
    assert trio.value("key") == 2
    first, second = (operation for _, operation in client.operations(kv.INCR))
    assert first == second
    assert client.core.counters["resent_writes"] == 1


def test_a_duplicate_reply_is_ignored(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, 1.5)
    outcome = client.incr("key")
    trio.run(5.0)
    assert outcome.result() == 2
    trio.fate = lambda address, message: 0.001
    after = client.incr("key")
    trio.run(0.5)
    assert after.result() == 3


def test_a_write_goes_to_the_new_leader_with_the_same_number(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    old = trio.leader_address("key")
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.1)
    assert trio.value("key") == 2
    trio.become(trio.with_leaders(other_leader(trio, "key")))
    trio.fate = lambda address, message: 0.001
    client.look()
    trio.run(0.1)
    assert outcome.result() == 2
    assert trio.value("key") == 2
    (first_to, first), (second_to, second) = client.operations(kv.INCR)
    assert (first_to, second_to) == (old, trio.leader_address("key"))
    assert first_to != second_to
    assert first[0] == second[0]
    assert first[3] == second[3] > 0


def test_a_write_finds_the_new_leader_before_its_reply_times_out(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.kill(trio.table.partitions[trio.partition("key")].leader or "", noticed_after_s=0.1)
    outcome = client.incr("key")
    trio.run(1.0)
    assert outcome.result() == 2
    assert outcome.ended_at[0] - outcome.started_at < 0.95
    count = len(client.sent(FetchTable))
    trio.run(60.0)
    assert len(client.sent(FetchTable)) == count


def test_a_write_that_a_replaced_leader_could_not_commit_goes_to_the_next(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    old, name = trio.leader_address("key"), trio.table.partitions[trio.partition("key")].leader
    trio.cut = {old}
    outcome = client.incr("key")
    trio.run(0.1)
    assert not outcome.is_done
    newer = trio.with_leaders(other_leader(trio, "key"))
    trio.become(newer, tuple({"n1", "n2", "n3"} - {name}))
    trio.cut = set()
    trio.become(newer)
    trio.run(0.7)
    assert outcome.result() == 2
    assert trio.value("key") == 2
    assert client.core.counters["redirects"] == 1


@pytest.mark.slow
def test_a_write_survives_the_failure_of_its_leader(trio: Trio) -> None:
    keys = [f"key{i}" for i in range(100)]
    client = client_with_counters(trio, *keys)
    outcomes = [client.incr(key) for key in keys]
    trio.run(0.0)
    trio.kill("n2")
    trio.disconnected = {"h2:1"}
    client.core.on_unready("h2:1")
    outcomes += [client.incr(key) for key in keys]
    trio.run(3.0)
    assert [outcome.result() for outcome in outcomes] == [2] * 100 + [3] * 100
    assert {trio.value(key) for key in keys} == {3}


@pytest.mark.slow
def test_a_write_without_replies_is_applied_once(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key", timeout=60.0)
    trio.run(61.0)
    error = outcome.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied
    assert outcome.ended_at == [pytest.approx(outcome.started_at + 60.0)]
    assert 5 < len(client.operations(kv.INCR)) < 20
    assert f"in {len(client.operations(kv.INCR))} attempts; it was sent and may have been applied" in str(error)
    assert trio.value("key") == 2


@pytest.mark.slow
def test_a_write_outlasts_ever_new_leaders(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key", timeout=60.0)
    for _ in range(30):
        trio.run(0.1)
        trio.become(trio.with_leaders(other_leader(trio, "key")))
        client.core.receive("h1:1", TableRows(CLUSTER, 1, 0, trio.table.version, trio.table.to_wire()), trio.now)
    trio.fate = lambda address, message: 0.001
    trio.run(3.0)
    assert outcome.result() == trio.value("key") == 2


# -- refusals -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_write", [True, False])
def test_not_enough_replicas_is_retried_until_the_deadline(*, is_write: bool, trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.refuse = lambda number: Refusal.NOT_ENOUGH_REPLICAS
    outcome = client.incr("key") if is_write else client.get("key")
    trio.run(6.0)
    error = outcome.error()
    assert type(error) is NotEnoughReplicas
    assert "nothing was applied: retry" in str(error)
    assert 4.0 < outcome.ended_at[0] - outcome.started_at <= 5.0
    trio.refuse = lambda number: None
    after = client.incr("key")
    trio.run(1.0)
    assert after.result() == 2


def change_in_sync(trio: Trio, client: FakeClient, in_sync: tuple[Incarnation, ...]) -> None:
    """Change the in-sync set of the partition of "key", and tell the client."""
    rows, version = list(trio.table.partitions), trio.table.version + 1
    row = rows[trio.partition("key")]
    rows[trio.partition("key")] = row._replace(in_sync=in_sync, version=row.version + 1, changed_at=version)
    trio.become(replace(trio.table, version=version, partitions=tuple(rows)))
    client.core.receive("h1:1", TableRows(CLUSTER, 1, 0, version, trio.table.to_wire()), trio.now)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_leader_that_learns_of_a_change_after_the_client_gets_an_early_attempt(
    *, has_new_leader: bool, is_in_flight: bool, trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = client_with_counters(trio, "key")
    row = trio.table.partitions[trio.partition("key")]
    if not has_new_leader:
        change_in_sync(trio, client, tuple(member for member in row.in_sync if member.name == row.leader))
    trio.refuse = lambda number: Refusal.NOT_ENOUGH_REPLICAS
    outcome = client.incr("key", timeout=120.0)
    trio.run(2.0)  # the early attempts are over
    attempts = len(client.operations(kv.INCR))
    while is_in_flight and len(client.operations(kv.INCR)) == attempts and not outcome.ended_at:
        trio.run(0.0005)

    # By chance, an early pause can be as long as a late one. They differ at the low end of their ranges.
    monkeypatch.setattr(Random, "uniform", lambda _, low, high: low + 0.05 * (high - low))
    if has_new_leader:
        trio.become(trio.with_leaders(other_leader(trio, "key")))
        client.core.receive("h1:1", TableRows(CLUSTER, 1, 0, trio.table.version, trio.table.to_wire()), trio.now)
    else:
        change_in_sync(trio, client, row.in_sync)
    trio.run(0.003)  # the leader refuses one more attempt

    trio.refuse = lambda number: None
    trio.run(0.2)
    assert outcome.result() == 2


def test_changes_that_do_not_help_leave_attempts_for_later(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.refuse = lambda number: Refusal.NOT_ENOUGH_REPLICAS
    outcome = client.incr("key", timeout=30.0)
    for _ in range(3):
        trio.run(1.5)
        change_in_sync(trio, client, trio.table.partitions[trio.partition("key")].in_sync)
    trio.run(5.0)
    trio.refuse = lambda number: None
    trio.run(21.0)
    assert outcome.result() == 2


def test_not_enough_replicas_does_not_end_a_write_of_unknown_outcome(trio: Trio) -> None:
    client = client_with_counters(trio, "key")
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.5)
    trio.fate = lambda address, message: 0.001
    trio.refuse = lambda number: Refusal.NOT_ENOUGH_REPLICAS
    trio.run(5.0)
    error = outcome.error()
    assert isinstance(error, OperationTimeout)
    assert error.maybe_applied
    assert "last refusal: incr (" in str(error)
    assert outcome.ended_at == [pytest.approx(outcome.started_at + 5.0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refusal", "alone", "uncertain"),
    [
        (Refusal.DATA_LOST, "DataLost", "OperationTimeout"),
        (Refusal.OUT_OF_MEMORY, "OutOfMemory", "OperationTimeout"),
        (Refusal.OUT_OF_DISK, "OutOfDisk", "OperationTimeout"),
        (Refusal.WRONG_CLUSTER, "NoRoute", "OperationTimeout"),
        (Refusal.TOO_OLD, "OperationTimeout", "OperationTimeout"),
        (Refusal.NOT_AN_INTEGER, "NotAnInteger", "NotAnInteger"),
        (Refusal.MOVED, "NoRoute", "OperationTimeout"),
        (Refusal.UNDECIDED, "OperationTimeout", "OperationTimeout"),
    ],
)
def test_a_refusal_concerns_one_attempt_only(trio: Trio, refusal: Refusal, alone: str, uncertain: str) -> None:
    client = client_with_counters(trio, "key")
    trio.refuse = lambda number: refusal
    outcome = client.incr("key")
    trio.run(6.0)
    assert type(outcome.error()).__name__ == alone
    trio.refuse = lambda number: None
    trio.fate = only_towards(Reply, DROP)
    outcome = client.incr("key")
    trio.run(0.5)
    trio.fate = lambda address, message: 0.001
    trio.refuse = lambda number: refusal
    trio.run(6.0)
    error = outcome.error()
    assert type(error).__name__ == uncertain
    assert getattr(error, "maybe_applied", True)
