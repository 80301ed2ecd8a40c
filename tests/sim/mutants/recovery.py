"""Mutants of the rules by which a cluster returns to service, or says that it cannot."""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, Final

from gimmal.client.core import machine
from gimmal.cluster.bootstrap import Bootstrapper
from gimmal.cluster.raft import Raft
from gimmal.node.control.lifecycle import NodeLifecycle
from gimmal.node.control.meta_member import MetaMember
from gimmal.node.control.voter_search import VoterSearch
from gimmal.node.storage import salvage
from gimmal.replication import replica_manager
from gimmal.replication.cut_off import CutOffLeaders
from gimmal.replication.in_sync import InSyncRules
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.table_checks import NO_SECOND_CLUSTER
from tests.sim.cluster.client import KEEPS_NAMED_CLUSTER
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.plan import Machine, Plan, with_rare_faults
from tests.sim.enumerations import test_lasting_faults
from tests.sim.mutants.directed import with_fixtures
from tests.sim.mutants.mutant import Mutant, always
from tests.sim.violation import RECOVERY
from tests.unit.client.core import test_cluster_id
from tests.unit.node.control import test_init, test_lone_restart, test_new_addresses, test_second_cluster
from tests.unit.node.storage import test_salvage
from tests.unit.replication import test_broken_links, test_divergence


def _only(kind: str) -> Callable[[Plan], Plan]:
    """Return a workload with one rare kind of fault, on machines that store their replicas."""
    names = ("n1", "n2", "n3")
    machines = tuple(Machine(name, 0.1, 3, is_durable=True, zone="", stores_replicas=True) for name in names)

    def workload(plan: Plan) -> Plan:
        calm = Plan(plan.seed, (), machines, tuple(map(kinds.address_of, names)), NetworkConditions())
        calm = replace(calm, faults_after_s=5.0, restart_after_s=0.5, batches=100, heal_at=22.0, ends_at=25.0)
        return with_rare_faults(calm, [kind], Random(plan.seed))

    return workload


def _with_lagging_replicas(plan: Plan) -> Plan:
    return replace(_only(kinds.JOURNALS_DAMAGED)(plan), weights={kinds.PARTITION: 1.0, kinds.CRASH: 1.0})


def _lone_first_in_memory(plan: Plan) -> Plan:
    plan = _only(kinds.LONE_FIRST)(plan)
    return replace(plan, machines=tuple(replace(machine, stores_replicas=False) for machine in plan.machines))


def _with_named_cluster(plan: Plan) -> Plan:
    return replace(_lone_first_in_memory(plan), names_cluster=True, heal_at=30.0, ends_at=33.0)


def _shortest(original: Any) -> Any:
    return lambda ends: min(ends, key=lambda key: ends[key].end)


def _without_overdue(original: Any) -> Any:
    def expand(rules: InSyncRules, *arguments: Any) -> None:
        overdue, rules.overdue = rules.overdue, {}
        original(rules, *arguments)
        rules.overdue = overdue

    return expand


RECOVERY_RULES: Final = (
    Mutant(
        "backup from the shortest replica",
        ((salvage, "_best", _shortest),),
        test=test_salvage.test_uncommitted_entries_count_because_followers_learn_of_a_commit_late,
        detected_by=("disaster recovery returns all writes", "a backup names what it lacks"),
        workload=_with_lagging_replicas,
    ),
    Mutant(
        "diverged logs not detected",
        ((replica_manager, "has_diverged", always(False)),),
        test=with_fixtures(
            test_divergence.test_entries_of_a_forgotten_epoch_are_kept_although_their_commit_is_not_known, elections=2
        ),
        detected_by=("a loss is reported", "disaster recovery returns all writes", "no error in a node"),
        workload=_only(kinds.OLD_VOTER),
    ),
    Mutant(
        "voters not sought through the seeds",
        ((VoterSearch, "drain", lambda original: lambda search: original(search)[:0]),),
        test=with_fixtures(test_new_addresses.test_a_cluster_serves_at_new_addresses, case="all"),
        detected_by=(RECOVERY,),
        workload=_only(kinds.NEW_ADDRESS),
    ),
    Mutant(
        "second cluster continues after an invitation",
        ((NodeLifecycle, "_is_alone", always(False)),),
        test=test_second_cluster.test_a_second_cluster_stops_at_a_late_invitation_and_does_not_serve_after_a_restart,
        detected_by=("one cluster, never two",),
        workload=_lone_first_in_memory,
    ),
    Mutant(
        "nodes with empty directories bootstrap unasked",
        ((Bootstrapper, "_needs_init", always(False)),),
        test=with_fixtures(test_init.test_nodes_with_empty_directories_wait_and_say_why, names="abc"),
        detected_by=(NO_SECOND_CLUSTER,),
        workload=_only(kinds.LONE_FIRST),
    ),
    Mutant(
        "init of an earlier process accepted",
        ((NodeLifecycle, "_is_recent", always(True)),),
        test=test_init.test_a_command_for_an_earlier_process_creates_no_cluster,
        detected_by=(NO_SECOND_CLUSTER,),
        workload=lambda plan: replace(_only(kinds.LONE_FIRST)(plan), ends_without_volumes=True),
    ),
    Mutant(
        "client with a cluster id follows another cluster",
        ((machine, "admits", always(True)),),
        test=test_cluster_id.test_a_client_waits_for_its_cluster_while_another_one_is_at_its_seeds,
        detected_by=(KEEPS_NAMED_CLUSTER,),
        workload=_with_named_cluster,
    ),
    Mutant(
        "only voter continues with an old journal",
        ((NodeLifecycle, "check_journal", always(None)),),
        test=test_lone_restart.test_the_only_voter_stops_before_its_election_if_its_journal_is_old,
    ),
    Mutant(
        "only voter elects itself before it has listened",
        ((Raft, "schedule_campaign", always(None)),),
        test=test_lone_restart.test_the_only_voter_stops_before_its_election_if_its_journal_is_old,
    ),
    Mutant(
        "earlier process fenced at once beside other nodes",
        ((MetaMember, "_is_alone", always(True)),),
        test=test_lone_restart.test_the_only_voter_of_two_nodes_waits_for_its_earlier_lease,
    ),
    Mutant(
        "cut-off leader keeps its partitions",
        ((CutOffLeaders, "take", always([])),),
        test=test_broken_links.test_a_leader_that_reaches_only_the_meta_group_transfers_its_partitions_for_good,
    ),
    Mutant(
        "overdue follower joins in-sync sets",
        ((InSyncRules, "expand", _without_overdue),),
        test=test_lasting_faults.test_the_table_comes_to_rest_behind_a_broken_link,
    ),
)
