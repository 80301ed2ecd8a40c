"""A node at rest seldom wakes up, and attends to new work as soon as before."""

import pytest

from gimmal.cluster.meta.commands import REGISTER
from gimmal.node import idle
from gimmal.wire.messages import KeepAlive
from gimmal.wire.peer_messages import BLANK, MetaRequest
from tests.harness.cluster.memory_io import MemoryIo
from tests.harness.cluster.meta_states import registration
from tests.harness.cluster.single_node import lone


def test_a_chore_is_rarer_only_after_an_idle_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle, "process_time", iter([0.0, 0.01, 0.02, 1.0, 1.5]).__next__)
    interval = idle.ChoreInterval(1.0)
    assert [interval.next_s() > 1.0 for _ in range(5)] == [False, True, True, False, False]


@pytest.mark.slow
def test_a_lone_node_wakes_up_for_little_more_than_its_heartbeats() -> None:
    node = lone()
    node.wait(10)
    until, times = node.now + 10, set()
    while node.now < until:
        node.now = max(node.now, node.core.next_deadline())
        times.add(node.now)
        node.turn()
    assert len(times) < 70


@pytest.mark.parametrize("alone_s", [0.0, 0.15, 0.3])
def test_a_node_that_was_alone_fences_a_silent_newcomer_in_time(alone_s: float) -> None:
    node = lone()
    node.wait(alone_s)
    node.take(MetaRequest(*BLANK, 1, (REGISTER, tuple(registration("b")))), source=0)
    assert node.status()["nodes_alive"] == 2
    node.wait(2.21)
    assert node.status()["nodes_alive"] == 1


def test_a_keepalive_takes_only_the_short_turn_of_a_read() -> None:
    node = lone()
    node.turn()
    keepalive = KeepAlive(node.core.control.cluster, 0, 0, 1, bytes(16))
    node.core.receive(b"peer", keepalive, node.instant)
    assert not node.core.end_turn(MemoryIo(node.journal), node.instant)
