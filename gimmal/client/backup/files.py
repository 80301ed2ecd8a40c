"""Makes and restores backup files with a client for threads."""

import mmap
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from gimmal.client.backup.file_format import Backup, BackupError, BackupWriter
from gimmal.client.backup.load_states import Loaded, load_states
from gimmal.client.backup.read_states import read_states
from gimmal.client.plans import Plan
from gimmal.client.sync import Client
from gimmal.storage.frames import MARK_BYTES
from gimmal.wire.queue_commands import queue_of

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
        client._carry_out(lambda _: _paced(read_states(core, reader, writer)), timeout, is_waiting=True)
        writer.finish(_now_ms())


def _paced(plan: Plan[None]) -> Plan[None]:
    """Pause after each step of a plan, so that the nodes have time for other clients."""
    outcome = None
    with suppress(StopIteration):
        while True:
            step = plan.send(outcome)
            started_at = time.monotonic()
            outcome = yield step
            time.sleep(min(_PAUSE_MAX_S, _PAUSE * (time.monotonic() - started_at)))


def restore(client: Client, path: Path, timeout: float, *, replace: bool = False) -> Loaded:
    """Load a backup into an empty cluster. With `replace`, delete all keys and queues of the cluster first.

    Raises:
        BackupError: the file is no complete backup that this version can read. Nothing was changed.
        CommandError: the cluster is not empty.
    """
    check(path)  # before anything is deleted
    core = client._current_core()
    with _opened(path) as backup:
        return client._carry_out(
            lambda deliveries: load_states(backup, core, deliveries, replace=replace), timeout, is_waiting=True
        )


def check(path: Path) -> Contents:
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
