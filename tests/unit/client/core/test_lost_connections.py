"""After all connections were lost without a sign, the first call succeeds as soon as there are new connections."""

from collections.abc import Callable

import pytest

from tests.harness.cluster.fake_network import DROP, FakeClient, Outcome, World
from tests.harness.cluster.replicated_network import Trio, three_replicas

HEARTBEATS_NOTICE_AFTER_S = 4.0
RECONNECTS_AFTER_S = 0.4

CALLS: dict[str, Callable[[FakeClient], Outcome]] = {
    "write": lambda client: client.incr("key"),
    "read": lambda client: client.get("key"),
    "read of any replica": lambda client: client.get_any("key"),
    "table": lambda client: client.look(),
}


def lose_connections(world: World, client: FakeClient, *, is_found_by_sending: bool) -> None:
    """Let the time pass until ZeroMQ has replaced the connections, which have dropped everything."""
    world.fate = lambda address, message: DROP
    world.run(HEARTBEATS_NOTICE_AFTER_S)
    world.fate = lambda address, message: 0.001
    world.disconnected |= client.core.links.keys()
    for address in client.core.links:
        if is_found_by_sending:
            client.core.fetch_ticket(address)
        else:
            client.core.on_unready(address)
    world.run(RECONNECTS_AFTER_S)
    world.disconnected.clear()


@pytest.mark.parametrize("is_found_by_sending", [False, True])
@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("has_session", [False, True])
@pytest.mark.parametrize("name", CALLS)
def test_the_first_call_continues_on_the_new_connections(
    name: str, *, has_session: bool, has_new_leader: bool, is_found_by_sending: bool
) -> None:
    world = Trio(table=three_replicas(2))
    client = world.writer() if has_session else world.connect()
    if has_new_leader:
        partition = world.partition("key")
        world.become(
            world.with_leaders({partition: "n2" if world.table.partitions[partition].leader == "n1" else "n1"})
        )
    call = CALLS[name](client)
    lose_connections(world, client, is_found_by_sending=is_found_by_sending)
    world.run(0.1)
    assert call.result() == (1 if name == "write" else None)
