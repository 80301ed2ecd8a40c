"""A turn asks no component without work: a read is answered, and the turn ends. So such a component must have nothing.

A message that is left behind would leave late or never. No other check would find it, because the next event in the
same plane sends it.
"""

import pytest

from gimmal.node.core import NodeCore
from gimmal.node.data.plane import DataPlane
from gimmal.types import Instant
from gimmal.wire.messages import Message, Request
from tests.sim.cluster.runner import SCHEDULES
from tests.slow import slow_after


def left_behind(core: NodeCore) -> list[object]:
    """Ask the planes that report no work; return everything that they want to send, save or log."""
    found: list[object] = []
    data, control = core.data, core.control
    if not data.has_work:
        serving, replica_manager = data.serving, data.serving.replica_manager
        found += [data._outbox, data._log_lines, data._table_responder.waiting, data.broadcaster.drain(data.header)]
        if data._now.seconds < data.next_deadline():  # else the plane has asked for the next turn at once
            found.append(serving.is_open and replica_manager.alter_queue.is_due)
            replica_manager._is_touched = True
            serving.tick()
            found.append(replica_manager.drain(data._now))
    if not control.has_work:
        messages: list[object] = [control.meta.unsaved(), control.drain_for_operators(), control._suggested_transfers]
        control._collect(messages)  # type: ignore[arg-type]
        found += messages
    if not data.has_work and not control.has_work:
        found += core.log_lines()
    return [thing for thing in found if thing]


DRIFT_S = 0.05
"""Keys expire by the wall clock, timers run by another one: computed again, a deadline may be so much earlier."""


def too_late(core: NodeCore) -> list[str]:
    """Return the planes that have an earlier deadline than they reported."""
    return [
        name
        for name, plane in (("data plane", core.data), ("control plane", core.control))
        if not plane.has_work and plane._next_deadline() < plane.next_deadline() - DRIFT_S
    ]


READS_BY_SEED = {2: 20, 1: 20, 5: 10}
"""How many turns must only read, by seed. Seed 5 has 11 such turns."""


@pytest.mark.parametrize("seed", slow_after(1, READS_BY_SEED))
def test_a_plane_without_work_has_nothing_to_send_and_a_read_leaves_no_work(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive, tick, drain, next_deadline = NodeCore.receive, NodeCore.tick, NodeCore.drain, NodeCore.next_deadline
    requested: set[NodeCore] = set()
    idle_turns = reads = 0

    def receive_and_note(core: NodeCore, peer: bytes, message: Message, now: Instant) -> None:
        receive(core, peer, message, now)
        if type(message) is Request:
            requested.add(core)

    def tick_and_count(core: NodeCore, now: Instant) -> bool:
        nonlocal idle_turns, reads
        has_work = tick(core, now)
        idle_turns += not core.data.has_work
        reads += core in requested and not has_work
        requested.discard(core)
        return has_work

    def drain_and_check(core: NodeCore) -> object:
        assert not left_behind(core)
        return drain(core)

    def next_deadline_and_check(core: NodeCore) -> float:
        assert not too_late(core)
        return next_deadline(core)

    monkeypatch.setattr(NodeCore, "receive", receive_and_note)
    monkeypatch.setattr(NodeCore, "tick", tick_and_count)
    monkeypatch.setattr(NodeCore, "drain", drain_and_check)
    monkeypatch.setattr(NodeCore, "next_deadline", next_deadline_and_check)
    assert not SCHEDULES.run_one(seed).violation
    assert idle_turns > 1_000
    assert reads > READS_BY_SEED[seed], "turns that only read end without work"


def test_a_plane_that_hides_its_work_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the flag, messages stay where they are."""

    def begin_work(plane: DataPlane, now: Instant) -> None:
        plane._read_clock(now)

    monkeypatch.setattr(DataPlane, "_begin_work", begin_work)
    with pytest.raises(AssertionError, match="left_behind"):
        test_a_plane_without_work_has_nothing_to_send_and_a_read_leaves_no_work(1, monkeypatch)


@pytest.mark.slow
def test_a_read_that_asks_all_components_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """If each request counts as work, a read costs as much as before."""
    receive = DataPlane.receive

    def receive_with_work(plane: DataPlane, peer: bytes, message: Message, now: Instant) -> None:
        plane.has_work = True
        receive(plane, peer, message, now)

    monkeypatch.setattr(DataPlane, "receive", receive_with_work)
    with pytest.raises(AssertionError, match="turns that only read"):
        test_a_plane_without_work_has_nothing_to_send_and_a_read_leaves_no_work(1, monkeypatch)
