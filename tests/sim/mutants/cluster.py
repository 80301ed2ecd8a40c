"""Mutants of the cluster and of replication: necessary checks disabled, and detected by the simulator.

Some rules are tested without the simulator, which needs too many schedules to detect their absence: voters change only
after an entry of the leader's term is committed (`tests/unit/cluster/raft/test_raft_safety.py`), a new leader of the
meta group waits for the leases of the previous one (`tests/sim/mutants/leases.py`), and voters write their journals
again at their start (`tests/sim/cluster/test_journal_history.py`).
"""

from dataclasses import replace
from random import Random
from typing import Any, Final

from gimmal.cluster.bootstrap import Bootstrapper
from gimmal.cluster.meta import command_table, commands as meta_commands, rows
from gimmal.cluster.meta.fencing import Fencing
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.raft import Raft, journal
from gimmal.cluster.raft.leadership import RaftLeader
from gimmal.node.control import meta_member
from gimmal.replication.leader_state import LeaderState
from gimmal.replication.replica import Replica
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import Plan
from tests.sim.cluster.recovery.outages import WRITABLE
from tests.sim.mutants import aimed_faults
from tests.sim.mutants.directed import with_fixtures
from tests.sim.mutants.mutant import Mutant, always
from tests.unit.cluster import test_bootstrap
from tests.unit.cluster.meta import test_autopilot_leases, test_meta_state
from tests.unit.cluster.raft import test_raft_safety
from tests.unit.node.control import test_one_way_links
from tests.unit.replication import test_leader_state


def _without_vote(original: Any) -> Any:
    return lambda hard_state: original(hard_state._replace(vote=None))


def _with_old_incarnation(original: Any) -> Any:
    def register(state: MetaState, index: int, command: tuple[Any, ...]) -> Any:
        known = state.nodes.get(command[1][0])
        result = original(state, index, command)
        row = state.nodes.get(command[1][0])
        if known is None or row is None or row.incarnation == known.incarnation:
            return result
        state.nodes[row.name] = row._replace(incarnation=known.incarnation)
        return result._replace(value=known.incarnation)

    return register


def _with_half_the_nodes(original: Any) -> Any:
    return lambda machine, nodes: original(machine, 2 * nodes)


def _one_entry_per_append(original: Any) -> Any:
    return lambda **others: original(entries_per_append_max=1, **others)


# -- workloads ------------------------------------------------------------------------------------------------------


def _machines(plan: Plan, count: int, *, is_durable: bool) -> tuple[kinds.Machine, ...]:
    """Return `count` machines that start together and all bootstrap."""
    return tuple(
        kinds.Machine(f"n{number}", starts_at=0.1 * number, expect=count, is_durable=is_durable, zone="")
        for number in range(1, count + 1)
    )


def _short_faults(plan: Plan, count: int, weights: dict[str, float], *, is_durable: bool = True) -> Plan:
    """Return a plan with few machines and many short faults of a few kinds."""
    machines = _machines(plan, count, is_durable=is_durable)
    return replace(
        plan,
        kinds=tuple(weights),
        machines=machines,
        seeds=tuple(kinds.address_of(machine.name) for machine in machines),
        conditions=replace(plan.conditions, loss=0.02, delay_mean_s=0.02, is_reordering=True),
        weights=weights,
        faults_after_s=3.0,
        fault_every_s=0.4,
        fault_lasts_s=1.0,
        restart_after_s=0.3,
        batches=0,
        may_lose=True,
    )


def _frequent_elections(plan: Plan) -> Plan:
    """Crash voters on a good network, so that each election has several voters that can become candidates."""
    plan = replace(_short_faults(plan, 3, {kinds.CRASH: 1.0}), fault_every_s=1.5)
    return replace(plan, conditions=NetworkConditions())


def _diverging_logs(plan: Plan) -> Plan:
    return _short_faults(plan, 3, {kinds.PARTITION: 3.0, kinds.ONE_WAY: 2.0, kinds.CRASH: 1.0})


def _slow_network(plan: Plan) -> Plan:
    """Slow the network down, so that about half of the leaders fail before their first entry has arrived."""
    return replace(plan, conditions=replace(plan.conditions, delay_least_s=0.04, delay_mean_s=0.04, loss=0.05))


def _meta_leader_changes(plan: Plan) -> Plan:
    return replace(_slow_network(_short_faults(plan, 3, {kinds.CRASH: 1.0})), fault_every_s=3.0)


def _restarts_without_disk(plan: Plan) -> Plan:
    return _short_faults(plan, 4, {kinds.CRASH: 2.0, kinds.PARTITION: 1.0, kinds.PAUSE: 1.0}, is_durable=False)


def _bootstrap(plan: Plan) -> Plan:
    return replace(_short_faults(plan, 4, {}), heal_at=6.0, ends_at=6.0)


def _expiring_leases(plan: Plan) -> Plan:
    """Cut off or pause partition leaders and meta leaders for longer than a lease lasts."""
    weights = {kinds.PARTITION: 2.0, kinds.PAUSE: 2.0, kinds.ONE_WAY: 2.0, kinds.CRASH: 1.0}
    return replace(_short_faults(plan, 5, weights), fault_every_s=0.8, fault_lasts_s=2.5)


def _timed_outage(plan: Plan) -> Plan:
    """Let a cluster without other faults reach the phase in which one node fails."""
    plan = replace(_short_faults(plan, 3, {}), kinds=(kinds.OUTAGE,), conditions=NetworkConditions())
    return replace(plan, batches=10, has_queues=False, has_channels=False, heal_at=6.0, ends_at=6.0)


def _as_if_answered(original: Any) -> Any:
    return lambda fencing, name, incarnation, now, unanswered_s=0.0: original(fencing, name, incarnation, now)


_LEASES: Final = ("leases are exclusive",)
_EARLY_FENCING: Final = (
    (meta_member, "AutopilotParameters", lambda original: lambda **given: original(**given, fence_after_s=0.4)),
)
"""Fence failed nodes long before their leases expire, so that only the wait for the lease prevents it."""


def _without_pending_isr(original: Any) -> Any:
    """Count only the in-sync set of the row, not the replicas that a pending request would add."""

    def count_on(leader_state: LeaderState) -> None:
        proposal, leader_state.pending_isr = leader_state.pending_isr, None
        original(leader_state)
        leader_state.pending_isr = proposal

    return count_on


def _without_min_in_sync(original: Any) -> Any:
    def count_on(leader_state: LeaderState) -> None:
        original(leader_state)
        leader_state.can_commit = True

    return count_on


def _joins_isr_early(original: Any) -> Any:
    return lambda leader_state, progress, commit: original(leader_state, progress, -1)


def _unchanged(original: Any) -> Any:
    return lambda row, *_: row


def _of_any_epoch(original: Any) -> Any:
    return lambda replica, leader, epoch: replica.view is not None and replica.me in replica.view.assigned


def _replica_faults(plan: Plan) -> Plan:
    """Change partition leaders, delay followers and restart nodes while clients write."""
    rng = Random(f"copies {plan.seed}")
    return replace(
        plan,
        kinds=(*plan.kinds, kinds.ISOLATE_LEADER),
        conditions=replace(plan.conditions, loss=min(plan.conditions.loss, 0.02)),
        weights={kinds.PARTITION: 1.0, kinds.ONE_WAY: 1.0, kinds.CRASH: 2.0, kinds.PAUSE: 1.0, kinds.CLOG: 0.5},
        faults_after_s=4.0,
        fault_every_s=rng.choice((0.4, 1.0)),
        fault_lasts_s=rng.choice((0.8, 2.0)),
        restart_after_s=0.5,
        may_lose=False,
        has_channels=False,
        heal_at=24.0,
        ends_at=32.0,
    )


def _late_decisions(plan: Plan) -> Plan:
    """Pause nodes, so that they leave and join in-sync sets. Clients write while the slow meta group decides that."""
    plan = _short_faults(plan, 4, {kinds.PAUSE: 1.0})
    conditions = replace(plan.conditions, loss=0.0, delay_least_s=0.02, delay_mean_s=0.02)
    plan = replace(plan, conditions=conditions, fault_every_s=2.0, fault_lasts_s=2.0, may_lose=False)
    return replace(plan, batches=400, has_queues=False, has_channels=False, heal_at=20.0)


def _lone_leaders(plan: Plan) -> Plan:
    """Stop several of five nodes for longer than a lease lasts, so that leaders remain alone in their in-sync sets."""
    plan = _short_faults(plan, 5, {kinds.PAUSE: 2.0, kinds.CRASH: 1.0})
    plan = replace(plan, fault_every_s=1.0, fault_lasts_s=4.0, restart_after_s=2.0, may_lose=False)
    return replace(plan, batches=150, has_queues=False, has_channels=False, heal_at=20.0, ends_at=20.0)


_LOST_WRITES: Final = ("no committed entry is missing", "committed logs are equal", "no error in a node")
"""Properties that are violated when acknowledged writes are lost."""

_LOST_COMMITS: Final = (
    "leader completeness",
    "state machine safety",
    "commit is final",
    "log matching",
    "no error in a node",
)
"""Properties that are violated when committed entries are lost. The product asserts some of them itself."""

CLUSTER: Final = (
    Mutant(
        "vote not durable",
        ((journal, "encode_hard_state", _without_vote),),
        "raft_vote",
        detected_by=("one vote per term", "election safety"),
        workload=_frequent_elections,
        aim=aimed_faults.restart_candidates,
        has_recovery=False,
    ),
    Mutant(
        "no log up-to-date check in votes",
        ((Raft, "_is_up_to_date", always(True)),),
        "raft_vote",
        detected_by=_LOST_COMMITS,
        workload=_diverging_logs,
    ),
    Mutant(
        "entry of an older term committed by counting replicas",
        ((RaftLeader, "_may_commit", always(True)),),
        test=test_raft_safety.test_an_entry_of_an_older_term_does_not_commit_by_its_replica_count,
        detected_by=_LOST_COMMITS,
        workload=_meta_leader_changes,
        aim=aimed_faults.isolate_new_meta_leaders,
        setup=((meta_member, "RaftParameters", _one_entry_per_append),),
        has_recovery=False,
    ),
    Mutant(
        "PreVote off under a one-way partition",
        ((Raft, "_needs_pre_vote", always(False)),),
        "raft_pre_vote",
        is_rare=True,
    ),
    Mutant(
        "incarnation not raised on re-registration",
        ((command_table.COMMANDS[meta_commands.REGISTER], "handler", _with_old_incarnation),),
        test=test_meta_state.test_another_process_is_refused_until_the_first_is_fenced,
        detected_by=("one incarnation per name",),
        workload=_restarts_without_disk,
    ),
    Mutant(
        "bootstrap with fewer nodes than expected",
        ((Bootstrapper, "_has_enough", _with_half_the_nodes),),
        test=test_bootstrap.test_two_of_three_expected_nodes_do_not_bootstrap,
        detected_by=("one cluster per bootstrap",),
        workload=_bootstrap,
        aim=aimed_faults.split_bootstrap,
    ),
    Mutant(
        "commit without the acks of a replica that is joining the in-sync set",
        ((LeaderState, "_update_required_acks", _without_pending_isr),),
        "replication_max_isr",
        detected_by=_LOST_WRITES,
        workload=_late_decisions,
        aim=aimed_faults.pause_joining_replicas,
        has_recovery=False,
    ),
    Mutant(
        "commit with fewer in-sync replicas than required",
        ((LeaderState, "_update_required_acks", _without_min_in_sync),),
        "replication_below_min_isr",
        detected_by=_LOST_WRITES,
        workload=_lone_leaders,
        has_recovery=False,
    ),
    Mutant(
        "replica joins the in-sync set without all committed entries",
        ((LeaderState, "may_join", _joins_isr_early),),
        test=with_fixtures(
            test_leader_state.test_a_replica_with_all_possibly_committed_entries_may_join_the_isr,
            match=4,
            commit=5,
            epoch_start=3,
            may_join=False,
        ),
        detected_by=_LOST_WRITES,
        workload=_late_decisions,
        aim=aimed_faults.pause_joining_replicas,
        has_recovery=False,
    ),
    Mutant(
        "replicas stay eligible after they fall behind",
        ((rows, "settled", lambda original: lambda row: row),),
        "replication_elr_cleared",
        detected_by=_LOST_WRITES,
        workload=_replica_faults,
    ),
    Mutant(
        "restarted replica stays eligible",
        ((rows, "with_restarted", _unchanged),),
        "replication_restart_in_elr",
        detected_by=(*_LOST_WRITES, "recovery"),
        workload=_replica_faults,
    ),
    Mutant(
        "follower accepts entries of another epoch",
        ((Replica, "follows", _of_any_epoch),),
        "replication_epoch_fence",
        detected_by=(*_LOST_WRITES, "partitions are available", "acknowledged writes last", "commit is final"),
        workload=_replica_faults,
    ),
    Mutant(
        "node fenced before its lease expires",
        ((Fencing, "_may_be_fenced", always(True)),),
        test=test_autopilot_leases.test_a_failed_leader_is_fenced_when_its_lease_has_expired,
        detected_by=_LEASES,
        workload=_expiring_leases,
        setup=_EARLY_FENCING,
    ),
    Mutant(
        "heartbeats count although their sender gets no replies",
        ((Fencing, "on_heartbeat", _as_if_answered),),
        test=with_fixtures(
            test_one_way_links.test_a_node_that_only_sends_is_fenced_until_it_receives_again, role="voter"
        ),
        detected_by=(WRITABLE,),
        workload=_timed_outage,
    ),
)
