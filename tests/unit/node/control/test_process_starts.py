"""How much of the acknowledged writes a restored log has, after each way in which a process and its machine can end."""

from typing import Any

import pytest

from gimmal.cluster.meta.commands import STARTS_MAX
from gimmal.cluster.raft import Identity, Stored, read_journal, rewritten
from gimmal.cluster.table import COMPLETE, DAMAGED, UNSYNCED
from gimmal.errors import ConfigError
from gimmal.node.control.meta_member import ProcessStarts
from gimmal.node.storage.journal import confirm_sync, recover_journal
from tests.unit.node.storage.test_journal_recovery import Storage


def uuid(number: int) -> bytes:
    return number.to_bytes(16, "big")


def after(
    starts: ProcessStarts, number: int, boot_id: str = "one", *, syncs: bool = True, damaged: bool = False
) -> ProcessStarts:
    return starts.followed_by(uuid(number), boot_id, syncs_writes=syncs, is_damaged=damaged)


def states_of(starts: ProcessStarts) -> list[int]:
    return [state for _, state in starts.states]


@pytest.mark.parametrize(
    ("syncs", "boot_id", "damaged", "state"),
    [
        (True, "one", False, COMPLETE),
        (True, "two", False, COMPLETE),
        (True, "", False, COMPLETE),
        (False, "one", False, COMPLETE),
        (False, "two", False, UNSYNCED),
        (False, "", False, UNSYNCED),
        (True, "one", True, DAMAGED),
        (False, "two", True, DAMAGED),
    ],
)
def test_the_state_of_a_restored_log(syncs: bool, boot_id: str, damaged: bool, state: int) -> None:
    first = after(ProcessStarts(), 1, syncs=syncs)
    second = after(first, 2, boot_id, syncs=True, damaged=damaged)
    assert second.states == ((uuid(1), state), (uuid(2), COMPLETE))


def test_a_log_without_a_boot_id_is_not_complete_because_the_next_process_has_none_either() -> None:
    assert states_of(after(after(ProcessStarts(), 1, "", syncs=False), 2, "")) == [UNSYNCED, COMPLETE]


def test_a_log_that_lacks_writes_of_a_process_lacks_them_after_further_restarts() -> None:
    starts = after(after(after(ProcessStarts(), 1, syncs=False), 2, "two"), 3, "two")
    assert states_of(starts) == [UNSYNCED, COMPLETE, COMPLETE]


def test_earlier_starts_are_forgotten_when_a_process_is_registered() -> None:
    starts = after(after(ProcessStarts(), 1), 2).after_registration(7)
    assert starts.states == ((uuid(2), COMPLETE),)


def test_the_registered_start_is_kept_however_often_the_process_ends() -> None:
    starts = after(ProcessStarts(), 1).after_registration(7)
    for number in range(2, 200):
        starts = after(starts, number)
    assert len(starts.states) == STARTS_MAX
    assert (starts.states[0], starts.states[-1]) == ((uuid(1), COMPLETE), (uuid(199), COMPLETE))


# -- in the journal


def journal_of(starts: ProcessStarts) -> Storage:
    return Storage(rewritten(Identity(bytes(16), "n1/00", tuple(starts)), Stored(1)).data)


def test_the_journal_has_the_starts_after_it_was_recovered() -> None:
    starts = after(ProcessStarts(), 1, syncs=False)
    identity = read_journal(recover_journal(journal_of(starts), "n1")).identity
    assert identity is not None
    assert ProcessStarts.from_wire(identity.starts) == starts


def test_a_log_that_was_synced_before_the_process_stopped_is_complete_after_a_power_loss() -> None:
    storage = journal_of(after(ProcessStarts(), 1, syncs=False))
    confirm_sync(storage, uuid(7), 9)
    assert not storage.replacements, "another process has started since"
    confirm_sync(storage, uuid(1), 9)
    identity = read_journal(storage.replacements[0]).identity
    assert identity is not None
    assert states_of(after(ProcessStarts.from_wire(identity.starts), 2, "two")) == [COMPLETE, COMPLETE]


@pytest.mark.parametrize(
    "tree", [(5,), ((), 5), ((), "", 1), (((b"short", 0),),), (((uuid(1), 3),),), (((uuid(1),),),), ((), "", True, -1)]
)
def test_malformed_starts_are_refused(tree: Any) -> None:
    with pytest.raises(ConfigError, match="the journal is damaged"):
        ProcessStarts.from_wire(tree)


def test_a_journal_without_starts_is_read() -> None:
    assert ProcessStarts.from_wire(()) == ProcessStarts()
