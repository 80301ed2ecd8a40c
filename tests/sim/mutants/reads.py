"""Mutants of the reads of transactions, and of long reads of collections. A directed test detects each."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final

from gimmal.client.aio import transaction
from gimmal.client.collections.reads import Scan
from gimmal.client.transactions import view
from gimmal.client.transactions.awaiting import StartedReads
from gimmal.client.transactions.buffer import TransactionBuffer
from gimmal.client.transactions.read_versions import VersionedRead
from gimmal.client.transactions.view import View
from gimmal.errors import NotAnInteger, OperationTimeout
from gimmal.node.data import read_snapshots as kept
from gimmal.node.data.read_snapshots import ReadSnapshots
from gimmal.wire import limits
from tests.harness.cluster.awaited import SimulatedClient
from tests.sim.mutants.directed import of_test
from tests.sim.mutants.mutant import always
from tests.unit.node.data import test_read_snapshots as read_snapshots
from tests.unit.node.transactions import test_transaction_reads as reads, test_versioned_reads as versioned_reads
from tests.unit.store.test_collections import Direct


def _filled(fixture: Callable[[str], Any]) -> Direct:
    fixture("monkeypatch").setattr(limits, "MEMBERS_MAX", 5)
    fixture("monkeypatch").setattr(limits, "SNAPSHOT_MEMBERS_MAX", read_snapshots.SIZE)
    db = Direct()
    db.fill("k", read_snapshots.SIZE)
    return db


_of_read_snapshot: Final = partial(of_test, fixtures={"db": _filled})


def _with_any_version(original: Any) -> Any:
    def read(self: ReadSnapshots, keys: Any, command: Any, now_s: float) -> object:
        code, key, kind, member_range, _version, offset = command
        current = int.from_bytes(keys.records[key][:8])
        return original(self, keys, (code, key, kind, member_range, current, offset), now_s)

    return read


def _with_the_first_total(original: Any) -> Any:
    def read(self: ReadSnapshots, keys: Any, command: Any, now_s: float) -> object:
        *_, offset = command
        page = original(self, keys, command, now_s)
        return (page[0], read_snapshots.SIZE + 1, *page[2:]) if page and offset else page

    return read


def _for_one_reader(original: Any) -> Any:
    def keep(self: ReadSnapshots, *arguments: Any) -> object:
        is_kept = original(self, *arguments)
        for read_snapshot in self._snapshots.values():
            read_snapshot.reader_count = 1
        return is_kept

    return keep


def _with_the_last_read_version(original: Any) -> Any:
    def depend_on(buffer: TransactionBuffer, checks: Any) -> None:
        buffer._checks.clear()
        original(buffer, checks)

    return depend_on


def _replacing_read_versions(original: Any) -> Any:
    def check(buffer: TransactionBuffer, call: Any) -> None:
        buffer._checks[call.parts[0][1][1:]] = call.parts[0]

    return check


def _forgetting_versions(original: Any) -> Any:
    def fetch(view: View, call: Any) -> Any:
        view._versions.clear()
        return original(view, call)

    return fetch


def _without_refused_reads(original: Any) -> Any:
    return property(lambda found: [] if any(refusal for _, refusal, _ in found.replies) else original.fget(found))


def _ignoring_timeouts(original: Any) -> Any:
    def check_reads(buffer: TransactionBuffer) -> Any:
        with suppress(OperationTimeout):
            yield from original(buffer)

    return check_reads


def _from_the_last_member(original: Any) -> Any:
    def take(scan: Scan, results: Any) -> Any:
        page = original(scan, results)
        scan._cursor = scan._cursor._replace(low=scan._cursor.low[:-1])
        return page

    return take


READS: Final = (
    of_test(
        "a read adds no check",
        (TransactionBuffer, "check", always(None)),
        reads.test_an_error_that_the_function_catches_is_a_read_too,
    ),
    of_test(
        "a read of the time to live checks only the version",
        (TransactionBuffer, "depend_on", always(None)),
        reads.test_a_new_time_to_live_is_a_conflict_only_for_those_who_have_read_it,
        read="ttl",
    ),
    of_test(
        "a later read version replaces the first",
        (TransactionBuffer, "depend_on", _with_the_last_read_version),
        versioned_reads.test_the_first_read_version_of_a_key_covers_later_ones,
    ),
    of_test(
        "a version replaces a read version",
        (TransactionBuffer, "check", _replacing_read_versions),
        reads.test_a_key_that_is_read_is_one_step_with_its_strictest_check,
        reads=("check", "get"),
    ),
    of_test(
        "a refused read has no read version",
        (VersionedRead, "checks", _without_refused_reads),
        versioned_reads.test_a_refused_read_has_a_read_version,
    ),
    of_test(
        "reads may see two versions of a key",
        (View, "_fetch", _forgetting_versions),
        reads.test_a_second_read_of_a_changed_key_is_a_conflict_at_once,
    ),
    of_test(
        "a read may have any number of keys",
        (view, "check_size", always(None)),
        reads.test_a_read_of_too_many_keys_is_refused_before_it_is_sent,
    ),
    of_test(
        "a read misses the own writes",
        (View, "write", lambda original: lambda view, *arguments: view.buffer.write(*arguments)),
        reads.test_the_removal_of_the_last_member_ends_the_key_and_its_time_to_live,
    ),
    of_test(
        "a read fetches a replaced key",
        (view, "_replaces_key", always(False)),
        reads.test_a_read_of_a_replaced_key_asks_no_node,
    ),
    of_test(
        "a read ignores the members that writes name",
        (view, "_members_in", always(())),
        reads.test_overlapping_reads_apply_each_write_once,
    ),
    of_test(
        "an error leaves without a check of the reads",
        (TransactionBuffer, "may_have_caused", always(False)),
        reads.test_an_error_leaves_only_if_the_reads_are_still_right,
        fails_with=(KeyError,),
        error=KeyError,
        is_outdated=True,
    ),
    of_test(
        "a refused step leaves without a check of the reads",
        (transaction, "CommandError", lambda _: ()),
        reads.test_an_error_leaves_only_if_the_reads_are_still_right,
        error=NotAnInteger,
        is_outdated=True,
    ),
    of_test(
        "an error leaves if the reads cannot be checked",
        (TransactionBuffer, "check_reads", _ignoring_timeouts),
        reads.test_an_error_does_not_leave_if_the_reads_cannot_be_checked,
        fails_with=(KeyError,),
    ),
    of_test(
        "a read need not be awaited",
        (StartedReads, "check_ended", lambda original: lambda started: [read.close() for read in started._reads]),
        reads.test_a_read_that_nobody_awaits_is_an_error,
    ),
    of_test(
        "a function may return a coroutine",
        (transaction, "check_outcome", always(None)),
        reads.test_a_function_that_returns_a_coroutine_is_an_error,
    ),
    of_test(
        "attempts share a transaction",
        (SimulatedClient, "transaction", cache),
        reads.test_each_attempt_has_its_own_transaction,
    ),
    _of_read_snapshot(
        "the leader keeps no read snapshot",
        (ReadSnapshots, "_add_reader", always(True)),
        read_snapshots.test_a_whole_read_is_a_snapshot_beside_a_writer,
    ),
    _of_read_snapshot(
        "a page ignores the version of the first",
        (ReadSnapshots, "read", _with_any_version),
        read_snapshots.test_a_larger_read_is_consistent_or_a_conflict,
    ),
    _of_read_snapshot(
        "a page ignores the size of the first",
        (ReadSnapshots, "read", _with_the_first_total),
        read_snapshots.test_a_read_begins_again_if_its_version_returns_with_other_members,
    ),
    _of_read_snapshot(
        "a read snapshot ends with its first reader",
        (ReadSnapshots, "_add_reader", _for_one_reader),
        read_snapshots.test_readers_of_one_version_share_a_read_snapshot_until_the_last_has_ended,
    ),
    _of_read_snapshot(
        "read snapshots have no size",
        (kept._ReadSnapshot, "size_bytes", always(0)),
        read_snapshots.test_the_read_snapshots_of_a_node_are_bounded_and_idle_ones_are_dropped,
    ),
    _of_read_snapshot(
        "idle read snapshots stay",
        (ReadSnapshots, "drop_one_idle", always(None)),
        read_snapshots.test_the_read_snapshots_of_a_node_are_bounded_and_idle_ones_are_dropped,
    ),
    _of_read_snapshot(
        "an iterator repeats the last member of a page",
        (Scan, "take", _from_the_last_member),
        read_snapshots.test_an_iterator_returns_each_lasting_member_once,
    ),
)
