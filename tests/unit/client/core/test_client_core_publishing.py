"""Messages are published at most once: a publish is retried only after a refusal."""

import pytest

from gimmal.client.commands import Commands
from gimmal.errors import OperationTimeout
from gimmal.store.channels import PUBLISH
from gimmal.wire.messages import Refusal, Reply
from tests.harness.cluster.fake_network import CLUSTER, DROP, FakeClient, Outcome, only_towards
from tests.harness.cluster.replicated_network import Trio

CHANNEL = "key"


@pytest.fixture
def trio() -> Trio:
    return Trio()


def publish(client: FakeClient, timeout: float = 5.0) -> Outcome:
    return client.call(Commands.publish, CHANNEL.encode(), ["hello"], timeout=timeout)


def other_leader(trio: Trio) -> dict[int, str]:
    row = trio.table.partitions[trio.partition(CHANNEL)]
    return {trio.partition(CHANNEL): next(member.name for member in row.in_sync if member.name != row.leader)}


def attempts(client: FakeClient) -> int:
    return len(client.operations(PUBLISH))


def test_a_publish_needs_no_session_and_returns_the_number_of_subscribers(trio: Trio) -> None:
    client = trio.connect()
    outcome = publish(client)
    trio.run(0.5)
    assert outcome.result() == 0
    assert [operation[3:5] for _, operation in client.operations(PUBLISH)] == [(0, 0)]


def test_a_refused_publish_goes_to_the_new_leader(trio: Trio) -> None:
    client = trio.connect()
    trio.become(trio.with_leaders(other_leader(trio)))
    outcome = publish(client)
    trio.run(1.0)
    assert outcome.result() == 0
    assert attempts(client) == 2


def test_a_publish_with_a_late_reply_is_not_retried(trio: Trio) -> None:
    client = trio.connect()
    trio.fate = only_towards(Reply, DROP)
    outcome = publish(client)
    trio.run(6.0)
    with pytest.raises(OperationTimeout, match="may have reached its subscribers") as caught:
        outcome.result()
    assert caught.value.maybe_applied
    assert attempts(client) == 1


def test_a_publish_fails_soon_after_its_leader_has_failed(trio: Trio) -> None:
    client = trio.connect()
    trio.fate = only_towards(Reply, DROP)
    outcome = publish(client, timeout=60.0)
    trio.run(2.05)
    trio.become(trio.without(trio.table.partitions[trio.partition(CHANNEL)].leader or ""))
    trio.fate = lambda address, message: 0.001
    trio.run(0.9)
    with pytest.raises(OperationTimeout, match="its leader was replaced") as caught:
        outcome.result()
    assert caught.value.maybe_applied
    assert attempts(client) == 1


def test_a_replaced_leader_that_is_alive_may_reply_late(trio: Trio) -> None:
    """In a leadership transfer, the reply of a busy node may arrive after the new table."""
    client = trio.connect()
    trio.fate = lambda address, message: 3.0 if type(message) is Reply else 0.001
    outcome = publish(client)
    trio.run(0.05)
    trio.become(trio.with_leaders(other_leader(trio)))
    trio.run(4.0)
    assert outcome.result() == 0
    assert attempts(client) == 1


def test_a_refusal_by_a_replaced_leader_is_valid(trio: Trio) -> None:
    """There was one attempt, so the refusal concerns it."""
    client = trio.connect()
    trio.fate = only_towards(Reply, DROP)
    outcome = publish(client)
    trio.run(0.1)
    old = trio.leader_address(CHANNEL)
    trio.become(trio.with_leaders(other_leader(trio)))
    trio.fate = lambda address, message: 0.001
    trio.run(0.35)
    reply = Reply(CLUSTER, 1, 0, 1, 0, (), (), ((outcome.call.first, int(Refusal.MOVED), "because"),))
    client.finished(client.core.receive(old, reply, trio.now))
    trio.run(1.0)
    assert outcome.result() == 0
    assert attempts(client) > 1, "the client had to find the new leader first"
