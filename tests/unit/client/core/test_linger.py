"""When the writes of a busy client linger for a larger request."""

import pytest

from gimmal.client.core.calls import GatherCall
from gimmal.client.core.linger import BUSY_OPERATIONS, FULL_BATCH
from gimmal.client.parameters import LINGER_MAX_S
from gimmal.store.transactions.commands import commit_command, prepare_command
from gimmal.wire.messages import Reply, Request
from tests.harness.cluster.data_planes import incr
from tests.harness.cluster.fake_network import DROP, Outcome, World, only_towards

NODE, OTHER_NODE = "h1:1", "h2:1"


class Writer:
    """A client with a request of `count` writes in flight to `NODE`."""

    def __init__(self, count: int = BUSY_OPERATIONS + 1) -> None:
        self.world = World()
        self.client = self.world.writer()
        self.write(count)
        assert self.send() == [count], "the first writes do not wait"

    def write(self, count: int = 1, node: str = NODE, timeout: float = 5.0) -> list[Outcome]:
        outcomes = [self.client.incr(key, timeout) for key in self.world.keys_of(node, count)]
        for outcome in outcomes:
            outcome.call.may_linger = True
        return outcomes

    def send(self, run_s: float | None = None) -> list[int]:
        """Return the sizes of the requests that leave now, or within this time."""
        before = len(self.client.requests)
        self.client.flush()
        if run_s is not None:
            self.world.run(run_s)
        return [len(request.operations) for request in self.client.sent(Request, before)]


def test_the_writes_of_several_turns_leave_together_with_the_next_reply() -> None:
    writer = Writer()
    outcomes = []
    for _ in range(3):
        outcomes += writer.write(2)
        assert writer.send() == []
    assert writer.send(run_s=LINGER_MAX_S / 2) == [6]
    assert all(outcome.is_done for outcome in outcomes)


def test_lingering_ends_without_a_reply() -> None:
    writer = Writer()
    writer.world.fate = only_towards(Reply, DROP)
    writer.write()
    assert writer.send(run_s=0.9 * LINGER_MAX_S) == []
    assert writer.send(run_s=0.2 * LINGER_MAX_S) == [1]


def test_a_client_with_few_calls_does_not_linger() -> None:
    writer = Writer(count=BUSY_OPERATIONS - 1)
    writer.write()
    assert writer.send() == [1]


def test_a_write_does_not_wait_for_another_node() -> None:
    writer = Writer()
    writer.write(node=OTHER_NODE)
    assert writer.send() == [1]


def test_a_write_does_not_wait_behind_reads() -> None:
    writer = Writer()
    for key in writer.world.keys_of(OTHER_NODE, BUSY_OPERATIONS):
        writer.client.get(key)
    writer.send()
    writer.write(node=OTHER_NODE)
    assert writer.send() == [1]


def test_a_full_batch_does_not_wait() -> None:
    writer = Writer()
    writer.write(FULL_BATCH)
    assert writer.send() == [FULL_BATCH]


@pytest.mark.parametrize("reason", ["a read", "a short timeout", "a write without a caller"])
def test_an_operation_that_may_not_wait_takes_the_lingering_writes_along(reason: str) -> None:
    writer = Writer()
    writer.write(2)
    assert writer.send() == []
    (key,) = writer.world.keys_of(NODE, 1)
    if reason == "a read":
        writer.client.get(key).call.may_linger = True
    elif reason == "a short timeout":
        writer.write(timeout=LINGER_MAX_S)
    else:
        writer.client.incr(key)
    assert writer.send() == [3]


def test_a_commit_does_not_wait_behind_writes_that_wait_for_its_lock() -> None:
    world = World()
    client, (key,), transaction = world.writer(), world.keys_of(NODE, 1), bytes(16)
    locked = world.partition(key)
    other_key = next(other for other in world.keys_of(NODE, 20) if world.partition(other) != locked)
    coordinator = world.partition(other_key)
    prepare = prepare_command(transaction, (incr(key.encode()),), coordinator=coordinator, hold_ms=2_000)
    prepared = client.call(lambda _: GatherCall([(locked, prepare)]))
    world.run(LINGER_MAX_S)
    ((_, deadline_ms, _),) = prepared.result()
    writes = [client.incr(key) for _ in range(BUSY_OPERATIONS)]
    world.run(LINGER_MAX_S / 10)
    assert not any(write.is_done for write in writes)
    commit = commit_command(transaction, (incr(other_key.encode()),), deadline_ms=deadline_ms, participants=(locked,))
    client.call(lambda _: GatherCall([(coordinator, commit)])).call.may_linger = True
    world.run(LINGER_MAX_S / 2)
    assert all(write.is_done for write in writes)


def test_a_client_that_closes_does_not_linger() -> None:
    writer = Writer()
    writer.write()
    writer.client.core.stop_lingering()
    assert writer.send() == [1]
