"""Mutants of what data pipelines rely on: dedup windows, tenants, options for each message, and batches of jobs."""

from collections.abc import Callable
from typing import Any, Final

from gimmal.client.transactions import advisory_locks
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.backlogs import Backlogs
from gimmal.store.queues.pauses import Pauses
from gimmal.store.queues.shard import Shard
from gimmal.store.queues.tenants import FairMessages
from gimmal.worker.pool import merging
from gimmal.worker.pool.batches import Batches
from tests.sim.cluster.queue_workload import REMEMBERED
from tests.sim.mutants.directed import of_test, with_fixtures
from tests.sim.mutants.mutant import Mutant, always
from tests.sim.mutants.queues import LEDGER, consumer_faults
from tests.unit.client.queues import test_own_options as options, test_tenant_calls as tenants
from tests.unit.node.transactions import test_advisory_locks as reservations
from tests.unit.store.queues import test_dedup_ids as ids
from tests.unit.worker.pool import test_merging, test_shared_keys as shared_keys


def _latest_pause_wins(original: Callable[..., None]) -> Callable[..., None]:
    def pause(shard: Shard, tenant: bytes, until_ms: int) -> None:
        shard.resume(tenant)
        original(shard, tenant, until_ms)

    return pause


def _without_own_options(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda shard, messages, common, now_ms, names=(), own=(): original(shard, messages, common, now_ms, names)


def _with_any_signs(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda first, second: original(first, second) or (*first[:2], first[2] + second[2], *first[3:])


PIPELINES: Final = (
    of_test(
        "the dedup window is always the default",
        (Shard, "window_end_ms", lambda _: lambda shard, until_ms: until_ms),
        ids.test_an_id_outlasts_its_message_a_snapshot_and_a_backup,
    ),
    Mutant(
        "dedup ids end at the next produce",
        ((Shard, "remembers_until_ms", always(0)),),
        test=ids.test_an_id_outlasts_its_message_a_snapshot_and_a_backup,
        detected_by=(REMEMBERED, *LEDGER),
        workload=consumer_faults,
    ),
    of_test(
        "forgotten dedup ids stay",
        (Shard, "forget_all", always(1)),
        ids.test_forgotten_ids_can_be_used_again_before_their_memory_is_free,
    ),
    of_test(
        "a pause leaves the waiting messages of its tenant",
        (FairMessages, "on_paused", always(None)),
        tenants.test_a_pause_ends_by_itself_and_wakes_a_consumer,
    ),
    Mutant(
        "a further pause shortens one",
        ((Shard, "pause", _latest_pause_wins),),
        test=tenants.test_a_pause_ends_by_itself_and_wakes_a_consumer,
        detected_by=LEDGER,
        workload=consumer_faults,
    ),
    of_test(
        "no timer ends a pause",
        (Pauses, "next_end_ms", always(None)),
        tenants.test_a_new_leader_ends_a_pause,
    ),
    of_test(
        "the purge of a tenant takes its running messages",
        (Backlogs, "oldest", lambda original: lambda backlogs, tenant, count, _: original(backlogs, tenant, count, ())),
        tenants.test_a_purge_takes_the_waiting_messages_of_one_tenant_in_batches,
        fails_with=(KeyError,),  # at the ack
    ),
    Mutant(
        "the purge of a tenant takes all messages",
        ((queue_commands.OF_TENANT, "of", always(b"")),),
        test=with_fixtures(
            tenants.test_a_purge_takes_the_waiting_messages_of_one_tenant_in_batches, fails_with=(TypeError,)
        ),
        detected_by=LEDGER,
        workload=consumer_faults,
    ),
    of_test(
        "all messages of a command have the options of the first",
        (Shard, "produce", _without_own_options),
        options.test_each_shard_gets_one_command,
        shards=1,
    ),
    of_test(
        "a shortened command loses the options of its messages",
        (queue_commands.OWN_OPTIONS, "added_to", lambda _: lambda command, value: command),
        options.test_a_leader_that_shortens_a_command_keeps_the_options,
    ),
    of_test(
        "a batch adds up increments and decrements",
        (merging, "_both", _with_any_signs),
        test_merging.test_a_write_that_fails_is_not_hidden_and_none_passes_another_one_to_its_key,
    ),
    of_test(
        "a wide transaction reserves one partition after the other",
        (advisory_locks, "_NARROW_MAX", lambda _: 64),
        shared_keys.test_a_turn_takes_few_round_trips_however_many_partitions_it_needs,
        shares="write",
    ),
    of_test(
        "a wide reservation waits outside its lines as long as in them",
        (advisory_locks, "_BRIEF_WAIT_S", lambda _: 60.0),
        reservations.test_wide_operations_that_hold_keys_of_each_other_do_not_wait_for_their_turns_to_end,
    ),
    of_test(
        "a worker forgets that it has met others",
        (Batches, "_learn_from", always(None)),
        shared_keys.test_a_worker_that_has_met_others_waits_for_its_turn_before_it_prepares,
        shares="write",
    ),
)
