"""Mutants of the reads of transactions, and of long reads of collections. A directed test detects each."""

from collections.abc import Callable
from typing import Any, Final

import pytest

from gimmal.client.transactions.awaiting import StartedReads
from gimmal.client.transactions.draft import Draft
from gimmal.client.transactions.view import View
from gimmal.node.data.windows import KeptWindows
from gimmal.wire import limits
from tests.changes import Change
from tests.harness.cluster.awaited import SimulatedClient
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas
from tests.sim.mutants.mutant import Mutant, always
from tests.unit.node.data import test_windows as windows
from tests.unit.node.transactions import test_transaction_reads as reads
from tests.unit.store.test_collections import Direct


def _of_transaction(name: str, change: Change, test: Callable[[SimulatedClient, QueueWorld], None]) -> Mutant:
    def run() -> None:
        world = QueueWorld(table=three_replicas(4))
        try:
            test(SimulatedClient(world.client()), world)
        except (pytest.fail.Exception, KeyError) as failure:  # an expected error is missing, or another one has left
            raise AssertionError(name) from failure

    return Mutant(name, (change,), test=run)


def _of_window(name: str, change: Change, test: Callable[[Direct], None]) -> Mutant:
    def run() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(limits, "MEMBERS_MAX", 5)
            patch.setattr(limits, "SNAPSHOT_MEMBERS_MAX", windows.SIZE)
            db = Direct()
            db.fill("k", windows.SIZE)
            test(db)

    return Mutant(name, (change,), test=run)


def _with_any_version(original: Any) -> Any:
    def read(self: KeptWindows, keys: Any, command: Any, now_s: float) -> object:
        current = int.from_bytes(keys.records[command[1]][:8])
        return original(self, keys, (*command[:4], current, command[5]), now_s)

    return read


READS: Final = (
    _of_transaction(
        "a read adds no check",
        (Draft, "check", always(None)),
        lambda db, _: reads.test_an_error_that_the_function_catches_is_a_read_too(db),
    ),
    _of_transaction(
        "a read of the time to live checks only the version",
        (Draft, "depend_on", always(None)),
        lambda db, _: reads.test_a_new_time_to_live_is_a_conflict_only_for_those_who_have_read_it(db, "ttl"),
    ),
    _of_transaction(
        "a read misses the own writes",
        (View, "write", lambda original: lambda view, call: view.draft.write(call)),
        lambda db, _: reads.test_the_removal_of_the_last_member_ends_the_key_and_its_time_to_live(db),
    ),
    _of_transaction(
        "an error leaves without a check of the reads",
        (Draft, "may_have_caused", always(False)),
        lambda db, world: reads.test_an_error_leaves_only_if_the_reads_are_still_right(
            db, world, KeyError, is_outdated=True
        ),
    ),
    _of_transaction(
        "a read need not be awaited",
        (StartedReads, "check_ended", lambda original: lambda started: [read.close() for read in started._reads]),
        reads.test_a_read_that_nobody_awaits_is_an_error,
    ),
    _of_window(
        "the leader keeps no window",
        (KeptWindows, "_keep", always(True)),
        windows.test_a_whole_read_is_a_snapshot_beside_a_writer,
    ),
    _of_window(
        "a page ignores the version of the first",
        (KeptWindows, "read", _with_any_version),
        windows.test_a_larger_read_is_consistent_or_a_conflict,
    ),
)
