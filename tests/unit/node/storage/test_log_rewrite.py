"""A log that is written anew while its replicas change."""

from itertools import count, islice

import pytest

from gimmal.replication import log_frames, log_rewrite
from gimmal.replication.disk_stream import DiskStream, DiskWrite
from gimmal.replication.log import LogMemory
from gimmal.replication.log_frames import append_frame, state_parts
from gimmal.replication.replica import Replica
from gimmal.replication.stored_replicas import StoredReplica, StoredReplicas
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.keys import set_command
from gimmal.store.numbers import NOOP
from gimmal.types import Incarnation

KEYS = 20


class Stored:
    """Partition 3 of one node, and its log on the disk."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(log_frames, "CHUNK_BYTES", 60)
        patch.setattr(log_rewrite, "REWRITE_BYTES", 1_000)
        self.disk = DiskStream({})
        self.replicas = {3: self.disk.open(3, Incarnation("n1", 1), LogMemory())}
        self.writes = list[DiskWrite]()
        self.numbers = count()

    @property
    def replica(self) -> Replica:
        return self.replicas[3]

    def set(self) -> None:
        """Commit a new value, and write it."""
        number = next(self.numbers)
        entry = (1, 1_000, 0, 0, 0, set_command(b"key%d" % (number % KEYS), b"%d" % number))
        seq = self.replica.log.append(entry)
        self.replica.engine.apply(seq, entry)
        self.replica.commit = seq
        self.write()

    def write(self) -> None:
        self.disk.follow(self.replica)
        write = self.disk.take(self.replicas, 0.0)
        if write is not None:
            self.writes.append(write)
            for _ in self.disk.on_written(write.number, 0.0):
                pass

    def set_until(self, part: str) -> None:
        """Write until the rewrite begins or ends."""
        while not self.writes or not getattr(self.writes[-1], part):
            self.set()

    def restored(self) -> StoredReplica:
        """Return the replica from the messages that are needed, and check that none is missing."""
        ends = [place for place, write in enumerate(self.writes) if write.ends_rewrite]
        begins = [place for place, write in enumerate(self.writes[: max(ends, default=0)]) if write.begins_rewrite]
        stored = StoredReplicas()
        for write in self.writes[max(begins, default=0) :]:
            for frame in write.frames:
                stored.receive(frame)
        assert not stored.lacks_messages
        return stored.replicas[3]


@pytest.mark.slow
def test_a_replica_is_restored_at_each_moment_of_a_rewrite(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Stored(monkeypatch)
    for _ in range(400):
        log.set()
        restored = log.restored()
        assert restored.append(restored.last, restored.last_epoch, (), restored.last)
        assert restored.engine.digest() == log.replica.engine.digest()
    assert sum(write.ends_rewrite for write in log.writes) >= 2


def test_a_replica_that_starts_anew_during_a_rewrite_replaces_the_rest_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Stored(monkeypatch)
    log.set_until("begins_rewrite")
    log.replica.reset(Engine(Footprint()), 1_000, 1, 1_000)
    log.set_until("ends_rewrite")
    restored = log.restored()
    assert restored.last == log.replica.log.last > 1_000
    assert restored.append(restored.last, restored.last_epoch, (), restored.last)
    assert restored.engine.digest() == log.replica.engine.digest()


def test_a_large_replica_that_starts_anew_keeps_the_entries_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Stored(monkeypatch)
    for _ in range(KEYS):
        log.set()
    log.replica.reset(log.restored().engine, 2**40, 1, 1_000)
    log.replica.log.append((1, 1_000, 0, 0, 0, (NOOP,)))  # by a leader, before the disk has the state
    log.write()
    assert len(log.writes[-1].frames) > 2
    log.set()
    while log.disk.has_parts:
        log.write()
    restored = log.restored()
    assert restored.last == log.replica.log.last == 2**40 + 2
    assert restored.append(restored.last, restored.last_epoch, (), restored.last)
    assert restored.engine.digest() == log.replica.engine.digest()


def test_a_replacement_that_was_not_completed_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = (1, 1_000, 0, 0, 0, set_command(b"key", b"0"))
    log, replacement = Stored(monkeypatch), StoredReplica(Engine(Footprint()), 2**40, 5)
    for _ in range(KEYS):
        log.set()
    replacement.engine = log.replica.engine
    earlier = log.restored()
    earlier.entries.append(entry)
    stored = StoredReplicas()
    for frames in (
        *state_parts(3, earlier, is_repeated=True),
        *islice(state_parts(3, replacement, is_repeated=False), 1),  # then the process ended
        *state_parts(3, earlier, is_repeated=True),  # by the next one
        [append_frame([(3, 1, earlier.last, 1, earlier.commit, (entry,))])],
    ):
        for frame in frames:
            stored.receive(frame)
    assert (stored.replicas[3].last, stored.lacks_messages) == (earlier.last + 1, False)
