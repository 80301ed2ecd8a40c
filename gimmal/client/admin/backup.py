"""Makes and restores backup files with a client for threads.

A backup reads the states of all partitions from their leaders, one partition of each leader at a time.

A restore needs an empty cluster, with any number of partitions. Each key and queue shard goes to the partition that it
belongs to now. The commands are writes like others, so all in-sync replicas have them when the flow ends. Keys that
clients write meanwhile are kept.

The file has this format, with big-endian numbers:

    header      "GIMMALBK", format u16, cluster id (16 bytes), mark (4 bytes), CRC-32
    frames      as in the log of a node (`gimmal.wire.segments`), numbered from 1
                    a packed chunk of the state of a partition (`gimmal.store.engine`)
                    at the end, the contents: (started_ms, ended_ms, partitions)

The contents have (number, offsets of its frames) for each partition: the highest number that it has used, as a
version for example. Frames that the contents do not name belong to a state that was read again. A file without
contents is incomplete.
"""

import math
import mmap
import os
import secrets
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple
from zlib import crc32

from gimmal.client import prefixes
from gimmal.client.arguments import name_text
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.deliveries import Deliveries
from gimmal.client.flows import Flow
from gimmal.client.sync.client import Client
from gimmal.errors import CommandError, GimmalError, RemoteProtocolError
from gimmal.store import keys as kv
from gimmal.store.engine import READ_STATE
from gimmal.store.footprint import Footprint
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.queues import Queues, Shard
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.commands import queue_of
from gimmal.store.queues.loading import content_commands, queue_command
from gimmal.store.snapshot import Assembly, Frozen
from gimmal.types import Command
from gimmal.wire import commands, limits
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.segments import MARK_BYTES, encode_frame, frame_at

_MAGIC: Final = b"GIMMALBK"
_FORMAT: Final = 1
_HEADER: Final = struct.Struct(f">8sH16s{MARK_BYTES}s")
_CRC: Final = struct.Struct(">I")
_HEADER_BYTES: Final = _HEADER.size + _CRC.size


class BackupError(GimmalError):
    """A file is no complete backup that this version can read."""


class _State(NamedTuple):
    number: int
    offsets: tuple[int, ...]


class BackupWriter:
    """Writes the chunks of all partitions with `write`, then the contents. `mark` has 4 random bytes."""

    def __init__(self, write: Callable[[bytes], object], cluster: bytes, mark: bytes, started_ms: int) -> None:
        self._write = write
        self._mark = mark
        self._started_ms = started_ms
        self._size_bytes = self._frame_count = 0
        self._states: dict[int, _State] = {}
        header = _HEADER.pack(_MAGIC, _FORMAT, cluster, mark)
        self._append(header + _CRC.pack(crc32(header)))

    def _append(self, data: bytes) -> None:
        self._write(data)
        self._size_bytes += len(data)

    def _append_frame(self, payload: bytes) -> None:
        self._frame_count += 1
        self._append(encode_frame(self._mark, self._frame_count, 0, payload))

    def add(self, partition: int, index: int, number: int, chunk: bytes) -> None:
        """Add chunk `index` of the state of a partition. Chunk 0 replaces all earlier ones."""
        before = self._states[partition].offsets if index else ()
        assert len(before) == index, "chunks are added in order"
        self._states[partition] = _State(number, (*before, self._size_bytes))
        self._append_frame(chunk)

    def finish(self, ended_ms: int) -> None:
        """Write the contents."""
        states = tuple(tuple(self._states[partition]) for partition in range(len(self._states)))
        self._append_frame(pack_tree((self._started_ms, ended_ms, states)))


class Backup:
    """A complete backup. `data` has the bytes of the file, or maps them into memory.

    `cluster` is the id of the cluster. The states were read between `started_ms` and `ended_ms`, in Unix milliseconds.

    Raises:
        BackupError: the file is no backup, has a later format, or is incomplete or damaged.
    """

    def __init__(self, data: bytes) -> None:
        header = bytes(data[:_HEADER_BYTES])
        if not header.startswith(_MAGIC):
            raise BackupError("it is not a backup of gimmal")
        if len(header) < _HEADER_BYTES or crc32(header[: _HEADER.size]) != _CRC.unpack_from(header, _HEADER.size)[0]:
            raise BackupError("it is incomplete or damaged: its header is not valid")
        _, number, self.cluster, self._mark = _HEADER.unpack_from(header)
        if number != _FORMAT:
            raise BackupError(
                f"it has format {number}, and this version of gimmal reads format {_FORMAT}. "
                "Use the version that has written it"
            )
        self._data = data
        contents = unpack_tree(self._last_payload())
        if len(contents) != 3:
            raise BackupError("it is incomplete: its end is missing")
        self.started_ms, self.ended_ms, states = contents
        self._states = [_State(*state) for state in states]

    def _last_payload(self) -> bytes:
        """Check all frames, and return the payload of the last one."""
        position, count, payload = _HEADER_BYTES, 0, pack_tree(())
        while position < len(self._data):
            frame = frame_at(self._data, position, self._mark)
            count += 1
            if frame is None or frame.number != count:
                raise BackupError(
                    f"it is incomplete or damaged: no valid frame at byte {position:,} of {len(self._data):,}"
                )
            position, payload = frame.end, frame.payload
        return payload

    @property
    def highest_number(self) -> int:
        """The highest number that any partition has used."""
        return max(state.number for state in self._states)

    def states(self) -> Iterator[tuple[Frozen, Queues]]:
        """Yield the keys and queues of each partition.

        Raises:
            BackupError: a state is malformed.
        """
        for partition, state in enumerate(self._states):
            assembly = Assembly()
            try:
                for offset in state.offsets:
                    frame = frame_at(self._data, offset, self._mark)
                    assembly.take(unpack_tree(frame.payload if frame is not None else b""))
                yield assembly.finish(Footprint())
            except (RemoteProtocolError, ValueError, TypeError) as reason:
                raise BackupError(f"the state of partition {partition} is malformed: {reason}") from reason


_NUMBERS_SKIPPED: Final = 2**36
"""More writes than a partition had since the backup: their numbers are not used again."""

_COMMAND_BYTES: Final = 1024 * 1024
_CALL_BYTES: Final = 4 * 1024 * 1024
"""Sizes after which a command gets no further key, and a call no further command."""

_MESSAGES_AT_ONCE: Final = 10_000
_SHARDS_AT_ONCE: Final = 1_000
"""Messages and queue shards that are collected before they are loaded."""


class Loaded(NamedTuple):
    """What a restore has loaded. Keys that have expired since the backup are not counted."""

    keys: int
    messages: int


def load_states(backup: Backup, core: ClientCore, deliveries: Deliveries, *, replace: bool) -> Flow[Loaded]:
    """Load a backup. With `replace`, delete all keys and queues of the cluster first.

    Raises:
        CommandError: the cluster is not empty, or a client has created a queue of the backup meanwhile.
    """
    if replace:
        yield from prefixes.delete(b"", core)
        yield from _delete_queues(deliveries)
    yield from _check_empty(core, deliveries)
    number = min(backup.highest_number + _NUMBERS_SKIPPED, limits.SKIPPED_NUMBER_MAX)
    yield _for_all(deliveries, (SKIP_NUMBERS, number))
    keys = messages = size_bytes = 0
    parts: list[tuple[int, Command]] = []
    shards: dict[bytes, Shard] = {}
    for frozen, queues in backup.states():
        for partition, command in key_commands(frozen, deliveries.partition_of):
            parts.append((partition, command))
            size_bytes += commands.size_of(command)
            if size_bytes >= _CALL_BYTES:
                keys += yield Call(parts, sum)
                parts, size_bytes = [], 0
        shards |= queues.shards
        if len(shards) >= _SHARDS_AT_ONCE or _message_count(shards) >= _MESSAGES_AT_ONCE:
            messages += yield from _load_queues(shards, deliveries.partition_of)
            shards = {}
    keys += yield Call(parts, sum)
    messages += yield from _load_queues(shards, deliveries.partition_of)
    return Loaded(keys, messages)


def _message_count(shards: dict[bytes, Shard]) -> int:
    return sum(len(shard.messages) for shard in shards.values())


def _for_all(deliveries: Deliveries, command: Command) -> Call[list[Any]]:
    return Call([(partition, command) for partition in range(deliveries.partition_count)], list)


def _queue_shards(deliveries: Deliveries) -> Flow[list[tuple[int, bytes]]]:
    """Return (partition, key) of the first shards of each partition."""
    pages = yield _for_all(deliveries, (queue_commands.LIST_QUEUES, b""))
    return [(partition, row[0]) for partition, (_, rows) in enumerate(pages) for row in rows]


def _delete_queues(deliveries: Deliveries) -> Flow[None]:
    """Delete all shards one by one. An interrupted restore may have left a queue without its first one."""
    while shards := (yield from _queue_shards(deliveries)):
        yield Call([(partition, (queue_commands.DELETE_QUEUE, key)) for partition, key in shards], list)


def _check_empty(core: ClientCore, deliveries: Deliveries) -> Flow[None]:
    keys = yield from prefixes.count(b"", core)
    shards = yield from _queue_shards(deliveries)
    if keys or shards:
        found = f"{keys:,} keys" if keys else f"queue {name_text(queue_commands.queue_of(shards[0][1]))!r}"
        raise CommandError(
            f"restore: the cluster is not empty, it has {found}: to delete all its data first, use --replace"
        )


def key_commands(frozen: Frozen, partition_of: Callable[[bytes], int]) -> Iterator[tuple[int, Command]]:
    """Yield (partition, LOAD) for all keys."""
    rows_by_partition: dict[int, list[Any]] = {}
    bytes_by_partition: dict[int, int] = {}
    for key, record in frozen.records.items():
        partition = partition_of(key)
        rows = rows_by_partition.setdefault(partition, [])
        size_bytes = bytes_by_partition.get(partition, 0) + len(key) + len(record)
        if rows and (len(rows) == 3 * limits.LOAD_MAX or size_bytes > _COMMAND_BYTES):
            yield partition, (kv.LOAD, tuple(rows))
            rows.clear()
            size_bytes = len(key) + len(record)
        rows += key, record, frozen.expires_at_ms.get(key, 0)
        bytes_by_partition[partition] = size_bytes
    for partition, rows in rows_by_partition.items():
        yield partition, (kv.LOAD, tuple(rows))


def _load_queues(shards: dict[bytes, Shard], partition_of: Callable[[bytes], int]) -> Flow[int]:
    """Load queue shards, and return the number of their messages. The messages of each shard are loaded in order."""
    are_new = yield Call([(partition_of(key), queue_command(key, shard)) for key, shard in shards.items()], list)
    for key, is_new in zip(shards, are_new, strict=True):
        if not is_new:
            name = name_text(queue_commands.queue_of(key))
            raise CommandError(
                f"restore: a client has created queue {name!r} meanwhile: stop it, then restore with --replace"
            )
    contents = [(partition_of(key), content_commands(key, shard)) for key, shard in shards.items()]
    while parts := [(partition, command) for partition, left in contents if (command := next(left, None)) is not None]:
        yield Call(parts, list)
    return _message_count(shards)


def read_states(core: ClientCore, reader: int, writer: BackupWriter) -> Flow[None]:
    """Add all states to a backup. `reader` is a random number, see `gimmal.node.data.scans`.

    If a leader does not have the state any more, for example because it is a new leader, the partition begins again.
    """
    assert core.table is not None, "a client has a table when it is connected"
    next_index = dict.fromkeys(range(len(core.table.partitions)), 0)
    while next_index:
        asked = core.first_of_each_leader(next_index)
        call = Call([(partition, (READ_STATE, reader, next_index[partition])) for partition in asked], list)
        for partition, result in zip(asked, (yield call), strict=True):
            if result is None:
                next_index[partition] = 0
                continue
            number, is_last, chunk = result
            writer.add(partition, next_index[partition], number, chunk)
            next_index[partition] += 1
            if is_last:
                del next_index[partition]


_PAUSE: Final = 3.0
_PAUSE_MAX_S: Final = 1.0
"""Pause after each request of a backup, as a multiple of its duration."""


class Contents(NamedTuple):
    """What a backup has. The states of the partitions were read between two times, in Unix seconds."""

    cluster: str
    started_at: float
    ended_at: float
    keys: int
    queues: int
    messages: int


def back_up(client: Client, path: Path, timeout: float) -> None:
    """Write all keys and queues of a cluster into a file. `timeout` is that of each request, in seconds.

    The file gets its name when it is complete and synced. Until then, an earlier one of this name stays.

    Raises:
        OSError: the file cannot be written.
    """
    core = client._current_core()
    assert core.table is not None, "a client has a table when it is connected"
    with _new_file(path) as write:
        writer = BackupWriter(write, core.table.cluster, secrets.token_bytes(MARK_BYTES), _now_ms())
        reader = secrets.randbits(62) or 1
        client._run_flow(_paced(read_states(core, reader, writer)), timeout, extra_s=math.inf)
        writer.finish(_now_ms())


def _paced(flow: Flow[None]) -> Flow[None]:
    """Pause after each step of a flow, so that the nodes have time for other clients."""
    outcome = None
    with suppress(StopIteration):
        while True:
            step = flow.send(outcome)
            started_at = time.monotonic()
            outcome = yield step
            time.sleep(min(_PAUSE_MAX_S, _PAUSE * (time.monotonic() - started_at)))


def restore_backup(client: Client, path: Path, timeout: float, *, replace: bool = False) -> Loaded:
    """Load a backup into an empty cluster. With `replace`, delete all keys and queues of the cluster first.

    Raises:
        BackupError: the file is no complete backup that this version can read. Nothing was changed.
        CommandError: the cluster is not empty.
    """
    check_backup(path)  # before anything is deleted
    core = client._current_core()
    with _opened(path) as backup:
        flow = load_states(backup, core, client._current_network_client().deliveries, replace=replace)
        return client._run_flow(flow, timeout, extra_s=math.inf)


def check_backup(path: Path) -> Contents:
    """Read a whole backup and return what it has.

    Raises:
        BackupError: the file is no complete backup that this version can read.
    """
    keys = messages = 0
    queues: set[bytes] = set()
    with _opened(path) as backup:
        for frozen, found in backup.states():
            keys += len(frozen.records)
            queues.update(map(queue_of, found.shards))
            messages += sum(len(shard.messages) for shard in found.shards.values())
        times = backup.started_ms / 1000, backup.ended_ms / 1000
        return Contents(backup.cluster.hex(), *times, keys, len(queues), messages)


def _now_ms() -> int:
    return int(time.time() * 1000)


@contextmanager
def _new_file(path: Path) -> Iterator[Callable[[bytes], object]]:
    """Return a context manager with the `write` of a new file, which replaces `path` at the end."""
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            yield file.write
            file.flush()
            os.fsync(file.fileno())
        Path(name).replace(path)
    except BaseException:
        Path(name).unlink()
        raise
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


@contextmanager
def _opened(path: Path) -> Iterator[Backup]:
    """Return a context manager with a backup. Its errors name the file."""
    try:
        with path.open("rb") as file:
            if not path.stat().st_size:
                raise BackupError("it is empty")
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                yield Backup(data)  # type: ignore[arg-type]  # it is read like bytes
    except BackupError as error:
        raise BackupError(f"cannot read backup {path}: {error}") from None
