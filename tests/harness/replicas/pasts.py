"""Replicas of one partition that have come to the same state in different ways, and must stay the same."""

from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from random import Random
from typing import Any

from gimmal.backup.restore import collection_commands, key_commands
from gimmal.store import keys as kv, snapshot
from gimmal.store.engine import Engine, backup_chunks, highest_number
from gimmal.store.footprint import Footprint
from gimmal.store.memory.growth import adds_nothing, growth
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.queues.loading import content_commands, queue_command
from gimmal.types import Command, Entry
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.commands import COMMANDS, steps_of
from tests.harness import small_sizes
from tests.harness.entries import Entries

SIZES = small_sizes.BLOCKS | small_sizes.PAGES | small_sizes.LIMITS | small_sizes.WEIGHTS

_CHUNK_BYTES = 4_096
_DIGEST_EVERY = 25


@dataclass
class _Transfer:
    """A snapshot whose chunks are read while its source goes on, and the entries that it lacks."""

    name: str
    chunks: Iterator[Any]
    entries: list[tuple[int, Entry]]


class Pasts:
    """The replicas, by their pasts:

    - `all writes` has applied each entry, and frees nothing that was deleted.
    - `leader` has too. It frees at once, and answers reads and estimates growth between the entries.
    - `snapshot` and `older snapshot` are replaced by a snapshot of another replica, one often and one rarely.
    - `backup` is too, but its collections are those that the restore of a backup creates. It reads keys too.

    Rarely, all begin anew with the restore of a backup. `outcome` is a hash of all replies and digests so far.
    """

    def __init__(self, seed: int) -> None:
        self._rng, self._seq, self._hash = Random(seed), 0, blake2b()
        self._transfers: list[_Transfer] = []
        self.replicas = _empty_replicas()
        self._entries = Entries(Random(seed), self.replicas["all writes"])

    @property
    def outcome(self) -> str:
        return self._hash.hexdigest()

    def run(self, count: int) -> None:
        """Apply at least so many entries. Raises AssertionError if replicas differ."""
        while count > 0:
            for entry in self._entries.draw():
                self._apply(entry)
                count -= 1
            self._lead()
            self._copy()
            if self._rng.random() < 0.001:
                self._restore()
        self._compare_states()

    def _apply(self, entry: Entry) -> None:
        self._seq += 1
        command, leader = entry[-1], self.replicas["leader"]
        growth(leader.keys, leader.queues, command)
        if COMMANDS[command[0]].has_steps:
            adds_nothing(leader.keys, leader.queues, entry[1], steps_of(command))
        self._compare(command, {name: one.apply(self._seq, entry) for name, one in self.replicas.items()})
        for transfer in self._transfers:
            transfer.entries.append((self._seq, entry))
        if self._seq % _DIGEST_EVERY == 0:
            self._compare_states()

    def _compare(self, command: Command | None, results: dict[str, Any]) -> None:
        texts = {name: repr(result) for name, result in results.items()}  # True is not 1, and a list no tuple
        what = "the digests" if command is None else f"the replies to {COMMANDS[command[0]].name!r} {command[1:]}"
        assert len(set(texts.values())) == 1, f"at entry {self._seq}, {what} differ: {texts}"
        self._hash.update(texts["leader"].encode())

    def _compare_states(self) -> None:
        self._compare(None, {name: one.digest() for name, one in self.replicas.items()})

    def _lead(self) -> None:
        self.replicas["leader"].deleted.free(10**9)
        self.replicas["snapshot"].deleted.free(self._rng.randrange(4))
        if read := self._entries.read():
            readers = ("leader", "backup") if COMMANDS[read[0]].part is kv.PART else ("leader",)
            self._compare(read, {name: self.replicas[name].read(self._entries.now_ms, read) for name in readers})

    def _copy(self) -> None:
        rng = self._rng
        if self._transfers and rng.random() < 0.3:
            self._finish(self._transfers.pop(0))
        for name, share in (("snapshot", 0.1), ("older snapshot", 0.01), ("backup", 0.02)):
            if rng.random() < share:
                source = rng.choice(list(self.replicas.values()))
                self._transfers.append(
                    _Transfer(name, snapshot.chunks(source.freeze(is_read_once=True), _CHUNK_BYTES), [])
                )

    def _finish(self, transfer: _Transfer) -> None:
        engine = Engine.from_reader(Footprint(), reader_of(transfer.chunks))
        if transfer.name == "backup":
            restored = Engine(Footprint())
            for seq, command in enumerate(self._loads(engine, self._seq), 1):
                restored.apply(seq, (1, 0, 0, 0, 0, command))
            for key, found in restored.keys.collections.items():
                if found.checksum == engine.keys.collections[key].checksum:  # a restore may renumber a list
                    engine.keys.collections.put(key, found)
        for seq, entry in transfer.entries:
            engine.apply(seq, entry)
        self.replicas[transfer.name] = engine

    def _restore(self) -> None:
        loads = list(self._loads(self.replicas["leader"], self._seq))
        self.replicas, self._transfers = _empty_replicas(), []
        self._entries.engine = self.replicas["all writes"]
        for command in loads:
            self._apply((1, self._entries.now_ms, 0, 0, 0, command))
            self._copy()

    @staticmethod
    def _loads(engine: Engine, seq: int) -> Iterator[Command]:
        """Yield the commands that restore a backup of a replica."""
        frozen, queues = reader_of(backup_chunks(engine, _CHUNK_BYTES, _CHUNK_BYTES)).finish(Footprint())
        yield SKIP_NUMBERS, highest_number(engine, seq)
        yield from (command for _, command in key_commands(frozen, lambda _: 0))
        for key in frozen.keys.collections:
            yield from collection_commands(frozen, key)
        for key, shard in queues.shards.items():
            yield queue_command(key, shard)
            yield from content_commands(key, shard)


def outcome_of(seed: int, count: int) -> str:
    """Run the entries of a seed, and return a hash of all replies and digests."""
    with small_sizes.shrunk(SIZES):
        pasts = Pasts(seed)
        pasts.run(count)
    return pasts.outcome


def reloaded(engine: Engine) -> Engine:
    """Return the state after a snapshot in several chunks."""
    return Engine.from_reader(Footprint(), reader_of(snapshot.chunks(engine.freeze(), 256)))


def _empty_replicas() -> dict[str, Engine]:
    return {name: Engine(Footprint()) for name in ("all writes", "leader", "snapshot", "older snapshot", "backup")}


def reader_of(chunks: Iterator[Any]) -> snapshot.SnapshotReader:
    reader = snapshot.SnapshotReader()
    for chunk in chunks:
        reader.take(unpack_tree(pack_tree(chunk)))
    return reader
