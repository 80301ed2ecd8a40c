"""The state machine of one partition: `apply` changes the state, `read` reads it.

`apply` is deterministic: the same committed entries in the same order give the same state and results on every
replica. It depends only on the state, the entry and its sequence number, not on clocks, random numbers, memory limits
or the order of reads.

The state consists of keys (`kv`), queues (`queues`) and write sessions (`sessions`). `WRITES` assigns each command to
one of them. An entry with a session passes `Sessions.apply` first, which skips it if it was applied before.
`freeze` copies the state for a `snapshot`; `digest` compares the states of two replicas.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Any, Final

from gimmal.store import keys as kv
from gimmal.store import queues, sessions, snapshot
from gimmal.store.footprint import Deleted, Footprint
from gimmal.store.queues.snapshot import DELIVERY
from gimmal.store.queues.snapshot import freeze as freeze_queues
from gimmal.types import Command, Entry
from gimmal.wire import commands, limits, queue_commands
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Wire

_DIGEST_BYTES: Final = 8
_DIGEST_CHUNK_BYTES: Final = 64 * 1024  # part of the digest's definition: another size gives another digest


def _do_nothing(keys: kv.Keys, seq: int, now_ms: int, command: Command) -> None:
    """Apply NOOP, which changes nothing. Its commit shows that all earlier entries have committed."""


class Numbers:
    """The numbers of a partition's entries as its state has them: versions, message numbers and tokens.

    They are the sequence numbers of the log, increased by `offset`. After a backup is loaded they are higher than all
    numbers in it, since clients keep them: a fencing token, for example, must never decrease.
    """

    __slots__ = ("offset",)

    def __init__(self) -> None:
        self.offset = 0


def _skip_numbers(numbers: Numbers, seq: int, now_ms: int, command: Command) -> bool:
    """Let the next entry have a higher number than the given one. Return whether that is a change."""
    missing = max(0, command[1] - seq)
    numbers.offset += missing
    return missing > 0


_KEYS: Final = 0
_SESSIONS: Final = 1
_QUEUES: Final = 2
_NUMBERS: Final = 3

WRITES: Final[dict[int, tuple[int, sessions.Write]]] = {
    commands.NOOP: (_KEYS, _do_nothing),
    commands.SKIP_NUMBERS: (_NUMBERS, _skip_numbers),
    **{code: (_KEYS, write) for code, write in kv.WRITES.items()},
    **{code: (_SESSIONS, write) for code, write in sessions.WRITES.items()},
    **{code: (_QUEUES, write) for code, write in queues.WRITES.items()},
}
"""For each command that a log may hold: the part of the state that it changes, and its handler."""


class Engine:
    """The state of one partition. `footprint` counts its keys and queues, but not its sessions."""

    __slots__ = ("_parts", "keys", "numbers", "queues", "sessions")

    def __init__(self, footprint: Footprint) -> None:
        self.keys = kv.Keys(footprint)
        self.sessions = sessions.Sessions()
        self.queues = queues.Queues(footprint)
        self.numbers = Numbers()
        self._parts = (self.keys, self.sessions, self.queues, self.numbers)

    @property
    def deleted(self) -> Deleted:
        """Deleted parts of the state whose memory is not free yet."""
        return self.queues.deleted

    def apply(self, seq: int, entry: Entry) -> Any:
        """Apply the committed entry with sequence number `seq`. Return its result: a plain value or a `Refused`."""
        part, write = WRITES[entry[5][0]]
        number = seq + self.numbers.offset
        if entry[2]:
            return self.sessions.apply(write, self._parts[part], number, entry)
        return write(self._parts[part], number, entry[1], entry[5])

    def read(self, now_ms: int, command: Command) -> Any:
        """Return the result of a command that only reads."""
        code = command[0]
        if code in kv.READS:
            return kv.READS[code](self.keys, now_ms, command)
        return queues.READS[code](self.queues, now_ms, command)

    def steps_of(self, command: Command) -> int:
        """Estimate how many items a scan or a queue read examines; the caller limits their number per turn."""
        code = command[0]
        if code == commands.READ_STATE:
            return limits.SCAN_EXAMINED_MAX
        if code in (commands.SCAN, commands.COUNT, commands.DELETE_PREFIX):
            length = limits.COUNT_EXAMINED_MAX if code == commands.COUNT else limits.SCAN_EXAMINED_MAX
            return min(command[2] + length, len(self.keys.records))
        return queues.steps_of(self.queues, command)

    @property
    def item_count(self) -> int:
        """The approximate number of items in a snapshot; `digest` takes time in proportion."""
        shards = self.queues.shards.values()
        in_queues = sum(len(shard.dedup) + len(shard.messages) * (1 + len(shard.groups)) for shard in shards)
        return len(self.keys.records) + len(self.sessions.write_sessions) + in_queues

    def freeze(self) -> snapshot.Frozen:
        """Return a copy of the present state, for `snapshot.chunks`. Later entries do not change it."""
        keys = self.keys
        queue_shards = freeze_queues(self.queues)
        return snapshot.Frozen(
            keys.records.copy(),
            keys.expires_at_ms.copy(),
            keys.removals,
            self.queues.deleted_last,
            self._write_sessions(),
            queue_shards,
            self.numbers.offset,
        )

    @classmethod
    def assembled(cls, footprint: Footprint, assembly: snapshot.Assembly) -> "Engine":
        """Return an engine with the state of a complete snapshot. Raises ValueError if chunks are missing."""
        frozen, engine_queues = assembly.finish(footprint)
        engine = cls(footprint)
        engine.keys.load(frozen.records, frozen.expires_at_ms, frozen.removals)
        engine.sessions.write_sessions.update(frozen.write_sessions)
        engine.queues = engine_queues
        engine.numbers.offset = frozen.offset
        engine._parts = (engine.keys, engine.sessions, engine_queues, engine.numbers)
        return engine

    def digest(self) -> bytes:
        """Return 8 bytes that are the same for two replicas if and only if their states are equal (up to collisions).

        States are equal if no operation can distinguish them. The time is proportional to the size of the state.
        """
        keys = self.keys
        queue_shards = freeze_queues(self.queues)
        state = snapshot.Frozen(
            keys.records,
            keys.expires_at_ms,
            keys.removals,
            self.queues.deleted_last,
            self._write_sessions(),
            queue_shards,
            self.numbers.offset,
        )
        digest = blake2b(digest_size=_DIGEST_BYTES)
        for tree in snapshot.chunks(state, _DIGEST_CHUNK_BYTES):
            digest.update(pack_tree(tree))
        return digest.digest()

    def discard(self) -> None:
        """Drop the whole state. It counts until `deleted` has freed it."""
        self.deleted.add(self.keys.discard())
        self.queues.discard()
        self.sessions.write_sessions.clear()

    def _write_sessions(self) -> dict[int, sessions.Window]:
        return {session: window.copy() for session, window in self.sessions.write_sessions.items()}


# The state of a partition in a backup: a snapshot without secrets.
#
# Every client may read it. So it has no write sessions, and no ids of clients that have messages in flight: these ids
# give the right to settle the messages.


_NO_CLIENT: Final = bytes(queue_commands.CLIENT_BYTES)


def backup_chunks(engine: Engine, bytes_max: int, items_max: int) -> Iterator[Wire]:
    """Yield the chunks of the present state, as `snapshot.chunks` does. `snapshot.Assembly` reads them."""
    frozen = engine.freeze()._replace(write_sessions={})
    for position, items in snapshot.chunks(frozen, bytes_max, items_max):
        yield position, tuple([_without_client(item) if item[0] == DELIVERY else item for item in items])


def highest_number(engine: Engine, seq: int) -> int:
    """Return the highest version, message number or token that a partition has used up to entry `seq`."""
    queues = engine.queues
    return max(seq + engine.numbers.offset, queues.deleted_last, *(shard.last for shard in queues.shards.values()))


def _without_client(item: Wire) -> Wire:
    kind, number, place, counts, (client, consumer, request), failures = item
    return kind, number, place, counts, (_NO_CLIENT if client else b"", consumer, request), failures
