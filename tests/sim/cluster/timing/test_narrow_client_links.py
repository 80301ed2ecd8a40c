"""A client on links that are narrow, but lose nothing: each byte of its requests and replies travels about once."""

from typing import Any

import pytest

from gimmal.client.core.calls import Call
from gimmal.store.keys import GET, set_command
from gimmal.types import Command
from gimmal.wire.codec import pack_value
from tests.sim.cluster.timing.test_slow_nodes import Cluster
from tests.sim.cluster.workload import partition_of

pytestmark = pytest.mark.slow

_KEY = "large"
_VALUE_BYTES = 2**20
_TAKES_S = 4.0


def test_a_large_value_travels_once_in_each_direction() -> None:
    cluster = Cluster()
    world, (machine, *_) = cluster.world, cluster.clients.machines
    upwards = [world.network.link(machine, host.address) for host in world.hosts]
    downwards = [world.network.link(host, machine.address) for host in world.hosts]
    for link in (*upwards, *downwards):
        link.bytes_per_s = _VALUE_BYTES / _TAKES_S

    def run(command: Command) -> None:
        call: Call[list[Any]] = Call([(partition_of(_KEY), command)], list)
        call.waiter = lambda call, now: None
        cluster.clients.start(machine, [call], 60.0)
        world.run(world.now + _TAKES_S + 1.0)
        assert call.is_done
        call.outcome()

    run(set_command(_KEY.encode(), pack_value(bytes(_VALUE_BYTES))))
    run((GET, _KEY.encode()))
    for links in (upwards, downwards):
        assert 1 <= sum(link.carried_bytes for link in links) / _VALUE_BYTES <= 1.1
