"""Faults that happen at the moment at which one rule matters.

Some rules matter only for a few milliseconds, for example between a vote and the next request for it. Random faults
hit such a moment in one of a hundred schedules, so a search for a new seed would take many minutes. Each function here
watches a simulation, and injects its fault when the moment has come. The checks are those of all schedules.
"""

from itertools import product
from typing import Final

from gimmal.wire.peer_messages import PeerMessage, VoteRequest
from tests.sim.cluster.faults import both_ways
from tests.sim.cluster.host import Host
from tests.sim.cluster.simulation import Simulation

Outgoing = list[tuple[str, PeerMessage]]

_SHARE: Final = 0.5
"""The share of the moments that get a fault. The others let the cluster make progress."""


def split_bootstrap(simulation: Simulation) -> None:
    """Split the machines into two halves before they start."""
    hosts = list(simulation.world.hosts)
    simulation.world.rng.shuffle(hosts)
    half = len(hosts) // 2
    simulation.faults.cut(both_ways(product(hosts[:half], hosts[half:])), simulation.plan.heal_at)


def restart_candidates(simulation: Simulation) -> None:
    """Restart a candidate that has voted for itself, and drop its messages. Another one then tries the same term."""

    def before_send(host: Host, outgoing: Outgoing) -> None:
        is_candidate = any(type(message) is VoteRequest and not message.is_pre_vote for _, message in outgoing)
        if is_candidate and _strikes(simulation):
            simulation.faults.cut([([host], [*_others(simulation, host)])], 3.0)
            simulation.world.plan_in(0.0, lambda: _restart(simulation, host))

    simulation.world.before_send = before_send


def isolate_new_meta_leaders(simulation: Simulation) -> None:
    """Isolate a leader of the meta group at its election or at its first commit (figure 8 of the Raft paper)."""
    commit_at_election: dict[int, int] = {}  # by term
    ended_terms: set[int] = set()

    def before_send(host: Host, outgoing: Outgoing) -> None:
        raft = host.raft
        if raft is None or not raft.is_leader or raft.term in ended_terms:
            return
        if raft.term not in commit_at_election:
            commit_at_election[raft.term] = raft.commit
            is_due = _strikes(simulation)
        else:
            is_due = raft.commit > commit_at_election[raft.term] and _has_faults(simulation)
        if is_due:
            ended_terms.add(raft.term)
            links = both_ways(product([host], _others(simulation, host)))
            simulation.faults.cut(links, simulation.world.rng.uniform(0.5, 2.0))

    simulation.world.before_send = before_send


def pause_joining_replicas(simulation: Simulation) -> None:
    """Pause a follower when its leader asks to add it to the ISR. It then misses the writes until the decision."""
    world = simulation.world
    host_by_name = {host.name: host for host in world.hosts}
    decided: set[tuple[int, int]] = set()  # partition, and version of its row

    def before_send(host: Host, outgoing: Outgoing) -> None:
        assert host.core is not None
        for partition, replica in host.core.data.serving.replica_manager.replicas.items():
            state = replica.leader_state
            if state is None or state.pending_isr is None or (partition, state.pending_isr.version) in decided:
                continue
            decided.add((partition, state.pending_isr.version))
            for member in state.pending_isr.in_sync:
                if member not in state.view.in_sync and _strikes(simulation):
                    world.pause(host_by_name[member.name], 1.5)

    world.before_send = before_send


def _has_faults(simulation: Simulation) -> bool:
    return simulation.world.now >= simulation.plan.faults_after_s and not simulation.faults.is_over


def _strikes(simulation: Simulation) -> bool:
    return _has_faults(simulation) and simulation.world.rng.random() < _SHARE


def _others(simulation: Simulation, host: Host) -> list[Host]:
    return [other for other in simulation.world.hosts if other is not host]


def _restart(simulation: Simulation, host: Host) -> None:
    if simulation.budget.may_crash(host):
        simulation.world.kill(host)
        simulation.faults.restart(host)
