"""Voters keep what they have confirmed or read, whatever crashes and power losses do to their journals."""

import os
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from gimmal.cluster.raft import HardState, JournalCorrupt, Save, journal, read_journal
from gimmal.node.storage import journal as journal_recovery
from gimmal.wire.journal_records import payload_at
from tests.changes import Change, changed
from tests.sim.cluster.disk import Disk
from tests.sim.cluster.journal_history import Lost, Storage, run_processes
from tests.sim.cluster.real_disk import RealDisk

pytestmark = pytest.mark.slow

HISTORIES = 300
REAL_HISTORIES = 60


def run_simulated() -> None:
    for seed in range(HISTORIES):
        run_processes(Disk(), Random(seed))


def run_real(folder: Path) -> None:
    """Run histories with a real `JournalFile`."""
    for seed in range(REAL_HISTORIES):
        with pytest.MonkeyPatch.context() as patch:
            disk = RealDisk(folder / str(seed), patch)
            try:
                run_processes(disk, Random(seed))
            finally:
                disk.close()


def test_nothing_is_lost_and_every_process_starts() -> None:
    run_simulated()


def test_nothing_is_lost_with_real_files(tmp_path: Path) -> None:
    run_real(tmp_path)


def only_if_incomplete(recover: Any) -> Callable[[Storage, str], bytes]:
    """Write the journal again only to remove an incomplete write."""

    def recover_journal(storage: Storage, name: str) -> bytes:
        content = storage.read()
        is_whole = read_journal(content).length == len(content)
        return content if is_whole else recover(storage, name)

    return recover_journal


def by_another_sync(recover: Any) -> Callable[[Storage, str], bytes]:
    """Sync the old file instead of writing a new one."""

    def recover_journal(storage: Storage, name: str) -> bytes:
        storage.write(Save(b"", replaces=False))
        storage.sync()
        return only_if_incomplete(recover)(storage, name)

    return recover_journal


def by_any_record(is_synced: Any) -> Callable[[bytes, int], bool]:
    """Take any valid record after an invalid one for a proof of damage."""

    def has_later_record(data: bytes, damaged_at: int) -> bool:
        return any(payload_at(data, start) is not None for start in range(damaged_at + 1, len(data)))

    return lambda data, damaged_at: is_synced(data, damaged_at) or has_later_record(data, damaged_at)


def without_vote(encode: Any) -> Callable[[HardState], bytes]:
    return lambda hard_state: encode(hard_state._replace(vote=None))


def except_directories(sync: Any) -> Callable[[int], None]:
    return lambda descriptor: None if os.path.isdir(descriptor) else sync(descriptor)


MUTANTS: list[tuple[Change, tuple[type[Exception], ...]]] = [
    ((journal_recovery, "recover_journal", only_if_incomplete), (Lost, JournalCorrupt)),
    ((journal_recovery, "recover_journal", by_another_sync), (Lost, JournalCorrupt)),
    ((journal, "_is_synced", by_any_record), (JournalCorrupt,)),
    ((journal, "encode_hard_state", without_vote), (Lost,)),
]


@pytest.mark.parametrize(("mutation", "error"), MUTANTS)
def test_each_rule_is_necessary(mutation: Change, error: tuple[type[Exception], ...]) -> None:
    with changed((mutation,)), pytest.raises(error):
        run_simulated()


@pytest.mark.parametrize(
    ("mutation", "error"), [*MUTANTS, ((journal_recovery, "sync_file", except_directories), (Lost,))]
)
def test_each_rule_is_necessary_with_real_files(
    mutation: Change, error: tuple[type[Exception], ...], tmp_path: Path
) -> None:
    with changed((mutation,)), pytest.raises(error):
        run_real(tmp_path)
