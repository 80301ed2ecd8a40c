"""A client sends an operation again only if it is lost, however slow its link, its node or the followers are."""

from collections import Counter

import pytest

from gimmal.client.calls.commands import Commands
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.commands import FINISH
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.component_messages import TransactionCommands
from gimmal.wire.messages import TO_CLIENTS, Inquiry, Message, Missing, Reply, Request
from tests.harness.cluster.fake_network import DROP, FakeClient, Outcome, World, only_towards
from tests.harness.cluster.replicated_network import Trio, three_replicas
from tests.harness.cluster.transactions import Steps, keys_in, led_apart, without_early_return

pytestmark = pytest.mark.slow

NODE = "h1:1"
VALUE = bytes(100_000)
TAKES_S = 10.0
"""How long the value takes over a narrow link."""


class NarrowLinks:
    """The fate of messages on connections that keep their order. `carried` has the bytes in both directions."""

    def __init__(self, world: World) -> None:
        self.carried = 0
        self._world = world
        self._free_at: dict[tuple[str, bool], float] = {}

    def __call__(self, address: str, message: Message) -> float:
        frame, now = encode(message), self._world.now
        direction = address, frame[1] in TO_CLIENTS
        self.carried += len(frame)
        self._free_at[direction] = max(now, self._free_at.get(direction, now)) + TAKES_S * len(frame) / len(VALUE)
        return self._free_at[direction] - now


@pytest.fixture
def world() -> World:
    return Trio(table=three_replicas(8))


def write(client: FakeClient, key: str, timeout: float = 30.0) -> Outcome:
    return client.call(Commands.set_many, {key: VALUE}, None, timeout=timeout)


def attempts(client: FakeClient) -> set[int]:
    """Return how often the operations were sent."""
    return {*Counter(operation[0] for request in client.sent(Request) for operation in request.operations).values()}


def test_a_large_request_and_the_calls_behind_it_travel_once(world: World) -> None:
    client, (large, small) = world.writer(), world.keys_of(NODE, 2)
    links = world.fate = NarrowLinks(world)
    written = write(client, large)
    world.run(0.1)
    behind = client.incr(small, timeout=30.0), client.get(f"{{{small}}}absent", timeout=30.0)
    world.run(TAKES_S + 1)
    written.result()
    assert [outcome.result() for outcome in behind] == [1, None]
    assert attempts(client) == {1}
    assert links.carried < 1.1 * len(VALUE)


def test_a_large_reply_is_not_asked_for_again(world: World) -> None:
    client, (key,) = world.writer(), world.keys_of(NODE, 1)
    write(client, key)
    world.run(0.1)
    links = world.fate = NarrowLinks(world)
    read = client.get(key, timeout=30.0)
    world.run(3 * TAKES_S)
    assert read.result() == VALUE
    assert attempts(client) == {1}
    assert links.carried < 1.1 * len(VALUE)


def test_a_read_of_any_replica_tries_each_of_them_and_then_waits(world: World) -> None:
    client, (key,) = world.writer(), world.keys_of(NODE, 1)
    world.fate = lambda address, message: 25.0
    read = client.get_any(key, timeout=60.0)
    world.run(51.0)
    assert read.result() is None
    assert len(client.sent(Request)) <= len(world.table.partitions[world.partition(key)].replicas) + 1


def test_a_session_behind_a_large_request_is_opened_once(world: World) -> None:
    client, keys = world.connect(), world.keys_of(NODE, 20)
    other = next(key for key in keys if world.partition(key) != world.partition(keys[0]))
    client.incr(keys[0])
    world.run(0.1)
    world.fate = NarrowLinks(world)
    write(client, keys[0])
    world.run(0.1)
    behind = client.incr(other, timeout=30.0)
    world.run(3 * TAKES_S)
    assert behind.result() == 1
    assert len(client.operations(OPEN_SESSION)) == 2


def hold_up_replication(world: World) -> None:
    """Let the messages between nodes wait for some seconds, while the leaders keep their leases."""
    until = world.now + 4.0
    world.peer_fate = lambda address, frame: max(0.001, until - world.now)
    for plane in world.cores.values():
        plane.on_lease(world.now + 100)


def test_a_write_that_the_leader_still_replicates_is_logged_once(world: World) -> None:
    client, (key,) = world.writer(), world.keys_of(NODE, 1)
    log = world.cores[NODE].serving.served[world.partition(key)].log
    before = log.last
    hold_up_replication(world)
    written = write(client, key)
    world.run(10.0)
    written.result()
    assert client.sent(Inquiry)
    assert (attempts(client), log.last) == ({1}, before + 1)
    assert not world.cores[NODE].serving.in_progress.index_by_partition


def test_a_commit_that_waits_for_its_participants_and_a_read_behind_its_lock_are_sent_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = without_early_return(monkeypatch)
    client, keys = world.client(), keys_in(world, *led_apart(world, 2))

    def fate(address: str, frame: bytes) -> float:
        message = decode(frame)
        commands = message.commands if isinstance(message, TransactionCommands) else ()
        return 3.0 if any(command[0] == FINISH for _, command in commands) else 0.001

    world.peer_fate = fate
    commit = Steps(client).incr(*keys).commit()
    world.run(0.1)
    reads = [client.get(key) for key in keys]
    world.run(4.0)
    commit.result()
    assert [read.result() for read in reads] == [1, 1]
    assert len({operation for inquiry in client.sent(Inquiry) for operation in inquiry.operations}) == 2
    assert attempts(client) == {1}
    assert not any(plane.serving.components.transactions.coordinator.delayed_replies for plane in world.cores.values())


def test_a_write_of_a_closed_connection_is_sent_again_although_it_is_in_the_log(world: World) -> None:
    client, (key,) = world.writer(), world.keys_of(NODE, 1)
    hold_up_replication(world)
    counted = client.incr(key, timeout=30.0)
    world.run(0.1)
    world.join().identity, client.identity = client.identity, b"its next connection"
    world.run(2.0)
    assert attempts(client) == {2}
    world.run(10.0)
    assert counted.result() == 1


@pytest.mark.parametrize("lost", [Request, Reply])
def test_what_is_lost_is_sent_again_after_a_second(world: World, lost: type[Message]) -> None:
    client = world.writer()
    world.fate = only_towards(lost, DROP)
    counted = client.incr("key")
    world.run(0.1)
    world.fate = lambda address, message: 0.001
    world.run(1.0)
    assert counted.result() == 1


@pytest.mark.parametrize("lost", [Inquiry, Missing])
def test_a_lost_inquiry_is_repeated(world: World, lost: type[Message]) -> None:
    client = world.writer()
    world.fate = lambda address, message: DROP if type(message) in (Request, lost) else 0.001
    counted = client.incr("key")
    world.run(1.5)
    world.fate = lambda address, message: 0.001
    world.run(3.0)
    assert counted.result() == 1


def test_an_inquiry_leaves_as_soon_as_the_connection_is_back(world: World) -> None:
    client, (key,) = world.writer(), world.keys_of(NODE, 1)
    world.fate = only_towards(Request, DROP)
    counted = client.incr(key)
    world.run(0.1)
    world.disconnected.add(NODE)
    world.run(1.1)
    world.disconnected.clear()
    world.fate = lambda address, message: 0.001
    world.run(0.1)
    assert counted.result() == 1


def test_several_inquiries_about_one_lost_attempt_cause_one_more(world: World) -> None:
    client = world.writer()
    world.fate = only_towards(Request, DROP)
    counted = client.incr("key", timeout=60.0)
    world.run(0.1)
    world.fate = lambda address, message: 5.0
    world.run(40.0)
    assert counted.result() == 1
    assert len(client.sent(Inquiry)) > 2
    assert attempts(client) == {2}


def test_more_lost_operations_than_fit_into_one_inquiry_are_sent_again(world: World) -> None:
    client = world.connect()
    world.fate = only_towards(Request, DROP)
    reads = [client.get("key") for _ in range(limits.INQUIRY_OPERATIONS_MAX + 1)]
    world.run(0.1)
    world.fate = lambda address, message: 0.001
    world.run(1.0)
    assert all(read.result() is None for read in reads)
