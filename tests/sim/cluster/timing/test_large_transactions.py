"""A node sends nothing while it applies a large transaction. The others wait for it, but not for ever."""

import pytest

from gimmal.client.core.calls import Call
from gimmal.cluster.table import ALIVE
from gimmal.store.keys import check_command
from gimmal.store.transactions.commands import commit_command
from gimmal.wire import commands, limits
from tests.changes import changed
from tests.sim.cluster.host import HOME
from tests.sim.cluster.timing.test_slow_nodes import Cluster
from tests.sim.cluster.workload import partition_of

pytestmark = pytest.mark.slow

_STEPS = limits.SMALL_STEPS_MAX + 1


def after_large_commits(leader_count: int) -> Cluster:
    cluster = Cluster()
    world = cluster.world
    key_by_leader = {cluster.rows[partition_of(key)].leader: key for key in map(str, range(100))}
    # Fewer steps stand for the largest transaction, because that would take seconds of real time.
    with changed(((commands, "_SLOW_STEP_S", lambda step_s: step_s * limits.TRANSACTION_STEPS_MAX / _STEPS),)):
        for key in list(key_by_leader.values())[:leader_count]:
            call = Call(
                [(partition_of(key), commit_command(bytes(16), (check_command(key.encode(), version=0),) * _STEPS))],
                list,
            )
            call.waiter = lambda call, now: None
            cluster.clients.start(cluster.clients.machines[0], [call], 5.0)
        world.run(world.now + 0.2)
    return cluster


def has_fenced_after(cluster: Cluster, seconds: float) -> bool:
    cluster.world.run(cluster.world.now + seconds)
    table = cluster.world.checks.tables.newest(HOME)
    assert table is not None
    return any(row.status != ALIVE for row in table.nodes)


@pytest.mark.parametrize(("leader_count", "busy", "busy_s"), [(1, "meta_leader", 4.0), (3, "victim", 8.0)])
def test_no_node_is_fenced_while_it_may_apply_large_transactions(leader_count: int, busy: str, busy_s: float) -> None:
    cluster = after_large_commits(leader_count)
    cluster.world.pause(getattr(cluster, busy), 60.0)
    assert not has_fenced_after(cluster, busy_s)
    assert has_fenced_after(cluster, busy_s + 1.0)


def test_large_transactions_do_not_delay_the_failover_after_a_crash() -> None:
    cluster = after_large_commits(3)
    cluster.world.kill(cluster.meta_leader)
    assert has_fenced_after(cluster, 3.0)
