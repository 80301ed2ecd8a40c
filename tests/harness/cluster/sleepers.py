"""Finds work that a data plane has left to a component that sleeps, or to a part of replication that is not active.

Such work would be done late, with the next event that wakes all. No other check would notice that.
"""

from math import inf
from typing import Final

from gimmal.node.data.plane import DataPlane
from gimmal.node.data.sessions import SessionKeeper
from gimmal.node.leader.component import Component
from gimmal.replication.replica_manager import ReplicaManager

DRIFT_S: Final = 0.05
"""Keys expire by the wall clock, timers run by another one: computed again, a deadline may be so much earlier."""


def overslept(plane: DataPlane, *, tries_ticks: bool = True) -> list[str]:
    """Return a text for each sleeper that has work. Call it between two turns.

    With `tries_ticks`, each sleeper also gets a `tick`, which must have no output. That finds more missed work. But if
    the missed work only changes the state of the component, this `tick` does that work, and so hides the fault.
    """
    serving = plane.serving
    components, found = serving.components, _inactive_with_work(serving.replica_manager)
    soon_s = serving.leadership.now.seconds + DRIFT_S
    # While an operation is delayed, the next turn wakes all. A trial `tick` would take it out of the purgatory.
    may_try = not serving.leadership.purgatory.waiting
    if plane.has_work and not may_try:
        return found  # the write to the disk at the end of this turn has delayed it, and the next turn follows at once
    for component in components.all:
        known_s = components.deadlines.get(component, inf)
        if components.is_awake(component) or known_s <= soon_s:
            continue
        if (due_s := component.next_deadline()) < known_s - DRIFT_S:
            found.append(f"{type(component).__name__} sleeps until {known_s}, but its deadline is {due_s}")
        elif tries_ticks and may_try and _acts_when_woken(plane, component):
            found.append(f"{type(component).__name__} sleeps, but has something to propose, send or log")
    return found


def _acts_when_woken(plane: DataPlane, component: Component) -> bool:
    if isinstance(component, SessionKeeper):
        return False  # its search for idle sessions has no deadline, because it may wait for any later `tick`
    before = _output_of(plane)
    component.tick()
    component.end_turn()
    return _output_of(plane) != before


def _output_of(plane: DataPlane) -> tuple[int, ...]:
    leadership, replica_manager = plane.serving.leadership, plane.serving.replica_manager
    return (
        replica_manager.uncommitted_bytes,
        len(replica_manager._outbox),
        len(leadership.resumed),
        len(leadership.event_log.lines),
        len(leadership.replies._pending_by_peer),
        len(plane.broadcaster._outbox),
    )


def _inactive_with_work(manager: ReplicaManager) -> list[str]:
    found = [
        f"the pipeline to {member.name}"
        for member, pipeline in manager._pipelines.items()
        if not pipeline.is_active and (pipeline.has_messages or not pipeline.is_idle or pipeline.next_deadline() < inf)
    ]
    follower, snapshots, verifier = manager._follower_handler, manager._snapshot_sender, manager.leader_verifier
    if not follower.is_active and follower.next_deadline() < inf:
        found.append("the alignment of followers")
    if not snapshots.is_active and (snapshots._queued_snapshots or snapshots._outgoing_snapshots):
        found.append("the sender of snapshots")
    if not verifier.is_active and (verifier._next_round or verifier._rounds or any(verifier.take())):
        found.append("the verifier of the leader")
    return [f"{part} is not active, but has work" for part in found]
