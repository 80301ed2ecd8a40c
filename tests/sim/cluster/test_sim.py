"""Schedules of whole clusters. Each one is determined by its seed."""

import re
from collections.abc import Callable

import pytest

from gimmal.node.core import NodeCore
from gimmal.store.queues.commands import CANCEL_GRANT, CONSUMER_LOST, GRANTING, LEASE_EXPIRED
from gimmal.wire.commands import COMMANDS
from tests.sim.cluster import world
from tests.sim.cluster.plan import DISASTERS
from tests.sim.cluster.runner import FOUND_SEEDS, SCHEDULES
from tests.sim.schedules import read_seeds
from tests.slow import slow_after

FEW, MANY = 9, 500
SAMPLE = (82, 265, 1571)
"""Short schedules. `.ci/run` runs new ones for each commit."""

MUST_HAPPEN = (
    *("elections", "leader_changes", "candidates", "pre_votes", "snapshots_installed", "voter_changes", "bootstraps"),
    *(
        "crashes",
        "restarts",
        "power_losses",
        "torn_writes",
        "crashes_between_write_and_sync",
        "crashes_between_sync_and_sending",
    ),
    *(
        "partitions",
        "one_way_partitions",
        "half_heals",
        "pauses",
        "clogs",
        "clock_changes",
        "leader_isolations",
        "new_leader_faults",
    ),
    *("messages_lost", "messages_duplicated", "messages_reordered", "messages_cut", "messages_for_other_incarnations"),
    *("table_changes", "in_sync_changes", "joins", "registrations", "registrations_refused", "fences", "unfences"),
    *(
        "partition_leader_changes",
        "truncations",
        "shrinks",
        "expands",
        "replica_snapshots_installed",
        "partitions_lost",
        "audits",
    ),
    *("connections", "connections_broken", "sends_blocked", "client_redirects", "client_resent_reads"),
    *("refused_NotEnoughReplicas", "operations_done", "operations_refused", "operations_unknown"),
    *("lease_waits", "reads_confirmed", "duplicates", "client_resent_writes"),
    *("queue_produced", "queue_delivered", "queue_settled", "queue_stale", "queue_dead", "queue_redriven"),
    *("queue_redelivered_by_new_leader", "clients_lost", "queue_fired", "queue_prefetched", "queue_returned"),
    *("transactions_done", "transactions_refused", "transactions_unknown", "transaction_clients_ended"),
    *("transaction_audits", "transaction_payments", "transactions_watched"),
    *("channel_published", "channel_received", "channel_gaps_exact", "channel_gaps_unknown", "subscriptions_confirmed"),
    *("subscriber_connections", "subscriber_connections_broken", "publications_dropped"),
    *(COMMANDS[code].name for code in (*GRANTING, CANCEL_GRANT, LEASE_EXPIRED, CONSUMER_LOST)),
    *("drains", "machines_lost", "replication_factors", "replicas_deleted"),
    *("partial_partitions", "broken_link_phases", "some_addresses_changed", "all_addresses_changed"),
    *("journals_flipped", "journals_cut", "journals_older", "directories_older", "directories_emptied"),
    *("logs_flipped", "logs_cut", "logs_older", "logs_deleted", "damaged_journals_refused", "losses_accepted"),
    *("first_nodes_emptied", "second_clusters_stopped", "losses_reported", "ways_out"),
    *(f"disasters_{kind}" for kind in DISASTERS),
    *("suspicions", "deaths", "refutations", "impostors", "foreigners", "foreign_messages_rejected"),
)


@pytest.mark.parametrize(
    "seed", slow_after(len(SAMPLE), dict.fromkeys((*SAMPLE, *read_seeds(FOUND_SEEDS), *range(1, FEW + 1))))
)
def test_a_schedule_holds(seed: int) -> None:
    outcome = SCHEDULES.run_one(seed)
    assert not outcome.check, SCHEDULES.report(outcome)


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_many_schedules_hold_and_cover_all_events(report: Callable[[str], None]) -> None:
    totals = SCHEDULES.check(range(FEW + 1, MANY + 1))
    report(f"\n{totals.text()}")
    assert totals.counts["batches"] >= 300 * (totals.seeds - totals.counts["schedules_with_disasters"])
    for name in MUST_HAPPEN:
        assert totals.counts[name], f"{name} never occurred in {totals.seeds} schedules"


def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert SCHEDULES.digest_elsewhere(265, "1") == SCHEDULES.digest_elsewhere(265, "2")


@pytest.mark.source_only
def test_an_exception_in_a_node_is_a_violation() -> None:
    outcome = SCHEDULES.run_one(1, ((NodeCore, "tick", lambda _: lambda *_: 1 / 0),))
    assert outcome.check == "no error in a node"
    assert re.search(r" at [0-9.]+: ZeroDivisionError", outcome.violation)


@pytest.mark.source_only
def test_a_node_that_requests_ticks_in_a_loop_is_detected() -> None:
    changes = ((world, "TURNS_MAX", lambda _: 1000), (NodeCore, "next_deadline", lambda _: lambda _: 0.0))
    assert SCHEDULES.run_one(1, changes).check == "bounded work"
