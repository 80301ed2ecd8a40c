"""Processes of one voter, one after the other, on a disk that loses what was not synced."""

from random import Random
from typing import Protocol

from gimmal.cluster.raft import (
    COMMAND,
    Entry,
    HardState,
    Identity,
    Save,
    Stored,
    Unsaved,
    read_journal,
    rewritten,
    save_of,
)
from gimmal.node.storage import journal

_N1 = Identity(b"0123456789abcdef", "n1/00ff")


class Storage(journal.JournalStorage, Protocol):
    """A `Disk` or a `RealDisk`."""

    def write(self, save: Save) -> None: ...
    def sync(self) -> None: ...
    def fail_sync(self) -> None: ...
    def crash(self, rng: Random) -> bool: ...
    def lose_power(self, rng: Random) -> None: ...


class Lost(AssertionError):
    """A voter has lost data that it had confirmed, or had read at an earlier start."""


def run_processes(disk: Storage, rng: Random) -> None:
    """Run a few processes. Each one ends in a crash, or because a sync fails.

    Raises:
        Lost: a process lacks data on which an earlier one relied.
        JournalCorrupt: a process does not start.
    """
    relied_on = Stored()
    for _ in range(6):
        found = read_journal(disk.read())
        if found.identity is not None and rng.random() < 0.2:
            disk.write(rewritten(found.identity, found.stored))
            _crash(disk, rng)  # while it starts
        content = journal.recover_journal(disk, "n1")
        stored = read_journal(content).stored
        has_vote = stored.term > relied_on.term or (stored.term, stored.vote) == (relied_on.term, relied_on.vote)
        if not has_vote or stored.entries[: len(relied_on.entries)] != relied_on.entries:
            raise Lost(f"{stored} after {relied_on}")
        relied_on, length = stored, len(content)
        for _ in range(rng.randint(0, 3)):
            save, stored = _next_save(stored, length, rng)
            disk.write(save)
            if rng.random() < 0.4:
                if rng.random() < 0.3:
                    disk.fail_sync()
                break
            disk.sync()
            relied_on, length = stored, save.length_after(length)
        _crash(disk, rng)


def _crash(disk: Storage, rng: Random) -> None:
    disk.crash(rng)
    if rng.random() < 0.5:
        disk.lose_power(rng)


def _next_save(stored: Stored, length: int, rng: Random) -> tuple[Save, Stored]:
    """Return a write with a vote in the next term and some entries, and the state after it."""
    term = stored.term + 1
    entries = tuple(Entry(term, COMMAND, ("x" * rng.randint(0, 99),)) for _ in range(rng.randint(0, 3)))
    after = stored._replace(term=term, vote="n2/00", entries=(*stored.entries, *entries))
    if not length or rng.random() < 0.1:
        return rewritten(_N1, after), after
    unsaved = Unsaved(HardState(term, "n2/00"), None, len(stored.entries) + 1, entries)
    return save_of(_N1, unsaved, length), after
