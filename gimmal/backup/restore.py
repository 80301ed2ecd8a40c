"""Checks backups, and loads them into a cluster with any number of partitions.

A restore deletes nothing before it has made these checks:

1. `inspect` reads the whole backup, makes all commands that load it, and checks them as the nodes will.
2. `check_room` compares the replicas that each node will get with its limits. A cache is normally full, so a backup
   that fits only without its cache is loaded without it.
3. Each partition has accepted a write, and the cluster is empty or may be replaced.

Then it closes the cluster to all other clients (`gimmal.backup.closing`), and repeats the third check. That also waits
until each leader knows of the restore, and has applied the last writes of clients. The cluster opens again when the
backup is loaded. If the restore fails or is interrupted before that, it stays closed.

Each key and queue shard goes to the partition that it belongs to now. The commands are writes like others, so all
in-sync replicas have them when the flow ends.
"""

import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from gimmal.admin.progress import BYTES, SILENT, Progress
from gimmal.backup.closing import Statuses, as_restore, close_cluster, mark_in, open_cluster, statuses_of
from gimmal.backup.files import BackupError, source
from gimmal.backup.redis_layouts import BackupLayouts
from gimmal.backup.restored_times import with_moved_times
from gimmal.backup.state_check import Counts
from gimmal.backup.writing import Backup, Contents, PartitionBackup, contents_of, now_ms
from gimmal.client.calls import prefixes
from gimmal.client.calls.arguments import name_text
from gimmal.client.calls.flows import Flow
from gimmal.client.collections.writes import batches
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.core.workers import as_worker
from gimmal.client.deliveries import Deliveries
from gimmal.client.low_level import LowLevelClient
from gimmal.client.sync.client import Client
from gimmal.cluster.table import Table
from gimmal.errors import (
    CommandError,
    DataLost,
    FeatureNotEnabled,
    GimmalError,
    OutOfDisk,
    OutOfMemory,
    RemoteProtocolError,
)
from gimmal.hashing import key_slot, partition_of
from gimmal.store import keys as kv, lists, members
from gimmal.store.cache import CACHE_VARIANTS, as_cache
from gimmal.store.collection import LIST
from gimmal.store.engine import Engine
from gimmal.store.footprint import CACHE_OVERHEAD_BYTES, EXPIRY_OVERHEAD_BYTES, Footprint
from gimmal.store.key_state import record_bytes, version_of
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.queues import Shard, commands as queue_commands
from gimmal.store.queues.loading import LOADING_MESSAGES, LoadMessages, content_commands, queue_command
from gimmal.store.queues.reads import LIST_QUEUES
from gimmal.store.queues.shard_keys import queue_of
from gimmal.store.results import Refused
from gimmal.store.snapshot import Frozen
from gimmal.types import Command, PlacedCommand
from gimmal.version import not_enabled
from gimmal.wire import commands, limits

logger = logging.getLogger("gimmal.client")

_NUMBERS_SKIPPED: Final = 2**36
"""More writes than a partition had since the backup: their numbers are not used again."""

_COMMAND_BYTES: Final = 1024 * 1024
_CALL_BYTES: Final = 4 * 1024 * 1024
"""Sizes after which a command gets no further key, and a call no further command."""

_MEMBERS_CALL_BYTES: Final = 256 * 1024
"""The same for a call that loads collections: about 2,000 small members."""

_MESSAGES_AT_ONCE: Final = 10_000
_SHARDS_AT_ONCE: Final = 1_000
"""Messages and queue shards that are collected before they are loaded."""

_SHARE_AT_ONCE: Final = 0.05
"""The part of a backup that is collected at most. The progress counts what was read, so it is ahead by less."""

_POLL_EVERY_S: Final = 0.05


class RestoreIncomplete(GimmalError):
    """A restore has failed in a closed cluster, which may have a part of the backup or none.

    Only the mark tells whether the cluster is still closed: another command may have opened it since.
    """


class Loaded(NamedTuple):
    """What a restore has loaded. `skipped_keys` have expired, or are cache without room."""

    keys: int
    messages: int
    skipped_keys: int = 0


class Inspection(NamedTuple):
    """What a backup has, and what it takes on a node, by slot."""

    backup: Backup
    contents: Contents
    footprints: Mapping[int, Footprint]
    layouts: BackupLayouts


def check_backup(path: Path, progress: Progress = SILENT) -> Contents:
    """Read a whole backup from a `source`, and return what it has.

    Raises:
        BackupError: the file is no complete backup that this version can load.
    """
    with source(path) as data:
        return inspect(Backup(data), now_ms(), progress).contents


@contextmanager
def inspected(path: Path, progress: Progress = SILENT) -> Iterator[Inspection]:
    """Open and check the backup in a `source` for `load_backup`. Raises as `check_backup`."""
    with source(path) as data:
        backup = Backup(data)
        if not backup.is_consistent:
            logger.warning(
                "warning: the backup is not consistent. It may have only a part of a transaction, so the writes of an "
                "exactly-once job may be missing, or be applied twice"
            )
        elif not backup.is_one_instant:
            logger.warning(
                "warning: the backup is not one instant. If clients wrote while it was made, it may have a write "
                "without an earlier one, such as a completed job without its work"
            )
        yield inspect(backup, now_ms(), progress)


def restore_backup(client: Client, path: Path, timeout: float, *, replace: bool = False) -> Loaded:
    """Check the backup in a `source`, and load it. Raises as `check_backup` and `load_backup`."""
    with inspected(path) as inspection:
        return load_backup(client, inspection, timeout, replace=replace)


def load_backup(
    client: Client,
    inspection: Inspection,
    timeout: float,
    *,
    replace: bool = False,
    progress: Progress = SILENT,
    on_checked: Callable[[], None] = lambda: None,
) -> Loaded:
    """Load a backup into an empty cluster. With `replace`, delete all keys and queues of the cluster first.

    An unfinished restore is replaced in any case. Otherwise `on_checked` is called before anything is changed, and can
    raise to cancel the restore. Nothing else may use `client` meanwhile, because it alone is not kept out.

    Raises:
        FeatureNotEnabled: the backup needs a higher feature level than the cluster has.
        OutOfMemory, OutOfDisk: the backup does not fit.
        CommandError: the cluster is not empty, or another restore was faster.
        RestoreIncomplete: this restore has not opened the cluster. After all other errors its data is unchanged.
    """
    low_level, backup = LowLevelClient(client), inspection.backup
    before = statuses_of(client, timeout)
    table, mark = _table_of(low_level.core), mark_in(before)

    def run_prepare() -> None:
        flow = prepare(backup, low_level.core, low_level.deliveries, replace=replace or mark.is_unfinished)
        low_level.run_flow(flow, timeout, extra_s=math.inf)

    with _leaving_closed(is_closed=mark.is_unfinished):
        if backup.level > table.level:
            raise FeatureNotEnabled(f"restore: {not_enabled('the backup', backup.level, table.level)}")
        needs, with_cache = what_fits(needs_by_node(inspection.footprints, table), before)
    if not mark.is_unfinished:
        on_checked()
        run_prepare()
    number = close_cluster(client, table.cluster, mark, timeout)
    with as_restore(client, number):
        try:
            with _leaving_closed(is_closed=mark.is_unfinished):
                run_prepare()
        except BaseException:
            if not mark.is_unfinished:  # the data is still that of the clients
                with _leaving_closed():
                    open_cluster(client, table.cluster, number, timeout)
            raise
        with _leaving_closed():
            try:
                progress.begin("delete old data", "")
                low_level.run_flow(delete_all(low_level.core, low_level.deliveries), timeout, extra_s=math.inf)
                _wait_until_freed(client, needs, timeout)
                loaded = _load(client, inspection, timeout, progress, with_cache=with_cache)
                # A partition that has lost its only replica shows that in the table only when it serves again.
                low_level.run(_for_all(low_level.deliveries, (SKIP_NUMBERS, 0)), timeout)
                check_evictions(before, statuses_of(client, timeout))
            except GimmalError:
                # A partition that starts empty refuses the writes in progress, for reasons that hide this one.
                with suppress(GimmalError):
                    client.cluster(timeout=timeout)
                check_no_loss(table, _table_of(low_level.core))
                raise
            check_no_loss(table, _table_of(low_level.core))
            open_cluster(client, table.cluster, number, timeout)
    return loaded


def _load(client: Client, inspection: Inspection, timeout: float, progress: Progress, *, with_cache: bool) -> Loaded:
    low_level, backup = LowLevelClient(client), inspection.backup
    ahead_ms = backup.offset_ms - _table_of(low_level.core).calendar.offset_ms
    loading = with_moved_times(load_states(backup, low_level.deliveries, progress, with_cache=with_cache), ahead_ms)
    with as_worker():  # otherwise the items of lists would be refused early, like new messages
        loaded = low_level.run_flow(loading, timeout, extra_s=math.inf)
        inspection.layouts.restore(client, timeout)
    return loaded


@contextmanager
def _leaving_closed(*, is_closed: bool = True) -> Iterator[None]:
    """Turn an error into `RestoreIncomplete` if the cluster `is_closed`."""
    try:
        yield
    except GimmalError as error:
        if not is_closed:
            raise
        raise RestoreIncomplete(str(error)) from error


def _table_of(core: ClientCore) -> Table:
    assert core.table is not None, "a client has a table when it is connected"
    return core.table


def abort_restore(client: Client, timeout: float, on_found: Callable[[], None] = lambda: None) -> bool:
    """End an unfinished restore, and let clients use the data as it is. Return False if there is none.

    `on_found` is called first, and can raise to leave the cluster closed.
    """
    mark = mark_in(statuses_of(client, timeout))
    if mark.is_unfinished:
        cluster = _table_of(LowLevelClient(client).core).cluster
        on_found()
        open_cluster(client, cluster, mark.number, timeout)
    return mark.is_unfinished


# -- the backup ---------------------------------------------------------------------------------------------------


def inspect(backup: Backup, at_ms: int, progress: Progress = SILENT) -> Inspection:
    """Check that a cluster can load a backup at a Unix time.

    One partition at a time is in memory, without the payloads of its messages.

    Raises:
        BackupError: a node would refuse or drop a part of it.
    """
    footprints: defaultdict[int, Footprint] = defaultdict(Footprint)
    counts, layouts = {}, BackupLayouts(began_at_first_level=backup.began_at_first_level)
    at_ms -= backup.offset_ms
    progress.begin("check", BYTES)
    for state in backup.states(progress, with_payloads=False):
        try:
            for key, entries, size_bytes in chain(_key_sizes(state, at_ms), _shard_sizes(backup, state, at_ms)):
                slot = key_slot(key)
                if partition_of(slot, backup.partition_count) != state.partition:
                    raise ValueError(f"{name_text(key)!r} belongs to another partition")
                is_cache = entries > 0 and key in state.frozen.keys.cache  # a queue shard may have the name of a key
                footprints[slot].count_key(key, entries, size_bytes, is_cache=is_cache)
        except (ValueError, TypeError, RemoteProtocolError) as reason:  # also from a packed collection
            raise BackupError(f"the state of partition {state.partition} is malformed: {reason}") from None
        layouts.add(state.frozen.keys.records)
        shards = state.queues.shards
        names = set(map(queue_of, shards))
        counts[state.partition] = Counts(len(state.frozen.keys.records), names, _message_count(shards))
        del state, shards  # before the next one is read
    times_ms = backup.started_ms, backup.ended_ms
    contents = contents_of(
        backup.cluster,
        times_ms,
        counts,
        backup.partition_count,
        is_consistent=backup.is_consistent,
        is_one_instant=backup.is_one_instant,
    )
    return Inspection(backup, contents, footprints, layouts)


def _key_sizes(state: PartitionBackup, at_ms: int) -> Iterator[tuple[bytes, int, int]]:
    """Check the keys, and yield (key, entries, bytes) of each. An expired key takes nothing."""
    for _, command in key_commands(state.frozen, lambda _: 0):
        if not commands.is_request(command):
            raise ValueError("a key exceeds the limits")
    if not all(
        commands.is_request(next(collection_commands(state.frozen, key))) for key in state.frozen.keys.collections
    ):
        raise ValueError("a collection exceeds the limits")
    for key, record, expires_at_ms, is_cache in state.frozen.keys.rows():
        if version_of(record) > state.number:
            raise ValueError(f"the version of key {name_text(key)!r} is above the highest number, {state.number}")
        if 0 < expires_at_ms <= at_ms:
            yield key, 0, 0
        else:
            found = state.frozen.keys.collections.get(key)
            size_bytes = record_bytes(key, record) + (0 if found is None else found.size_bytes)
            size_bytes += CACHE_OVERHEAD_BYTES if is_cache else 0
            yield key, 1, size_bytes + (EXPIRY_OVERHEAD_BYTES if expires_at_ms else 0)


def _shard_sizes(backup: Backup, state: PartitionBackup, at_ms: int) -> Iterator[tuple[bytes, int, int]]:
    """Load each queue shard into an empty state, and yield (key, 0, bytes)."""
    for key, shard in state.queues.shards.items():
        name = f"queue shard {name_text(key)!r}"
        if shard.last > state.number:
            raise ValueError(f"a message number of {name} is above the highest number, {state.number}")
        footprint = Footprint()
        engine = Engine(footprint)
        for command in chain([queue_command(key, shard)], content_commands(key, shard, backup.payload_of)):
            if not commands.is_request(command):
                raise ValueError(f"{name} exceeds the limits, or contradicts itself")
            result = engine.apply(state.number + 1, (0, at_ms, 0, 0, 0, command))
            if isinstance(result, Refused):
                raise ValueError(f"{name}: {result.text}")
            if command[0] in LOADING_MESSAGES:
                _drop_payloads(engine.queues.shards[key], command)
        if len(engine.queues.shards[key].messages) != len(shard.messages):
            raise ValueError(f"{name} has messages that cannot be loaded")
        yield key, 0, footprint.size_bytes


def _drop_payloads(shard: Shard, command: Command) -> None:
    """Free the payloads that a command has loaded. The footprint still counts them."""
    for number, *_ in LoadMessages(command).rows:
        if number in shard.messages:
            shard.messages[number].payload = b""


# -- the limits of the nodes --------------------------------------------------------------------------------------


def needs_by_node(footprints: Mapping[int, Footprint], table: Table) -> dict[str, Footprint]:
    """Return what the replicas of each node take, from the footprints by slot."""
    needs = {node.name: Footprint() for node in table.nodes}
    for slot, footprint in footprints.items():
        for name in table.partitions[partition_of(slot, len(table.partitions))].assigned:
            needs.setdefault(name, Footprint()).add(footprint)
    return needs


def what_fits(needs: Mapping[str, Footprint], statuses: Statuses) -> tuple[dict[str, Footprint], bool]:
    """Return what each node will get, and whether that includes the cache.

    Raises:
        OutOfMemory, OutOfDisk: a node has too little room even for the kept data.
    """
    with suppress(OutOfMemory, OutOfDisk):
        check_room(needs, statuses)
        return dict(needs), True
    kept = {
        name: Footprint(one.entries - one.cache_entries, one.size_bytes - one.cache_bytes)
        for name, one in needs.items()
    }
    check_room(kept, statuses)
    return kept, False


def check_room(needs: Mapping[str, Footprint], statuses: Statuses) -> None:
    """Check that each node has room for its replicas, whatever its policy is.

    Raises:
        OutOfMemory, OutOfDisk: a node has too little.
    """
    for name, status in statuses.items():
        need = needs.get(name, Footprint())
        start = f"restore: the backup does not fit, and nothing was changed: node {name} needs"
        if 0 < _room(status, "max_entries") < need.entries:
            raise OutOfMemory(
                f"{start} room for {need.entries:,} keys, and its max_entries is {status['max_entries']:,}. "
                "Raise the limit, or add nodes"
            )
        if 0 < _room(status, "max_memory_bytes") < need.size_bytes:
            raise OutOfMemory(
                f"{start} {need.size_bytes:,} bytes, and its max_memory is {status['max_memory_bytes']:,}. "
                "Raise the limit, or add nodes"
            )
        disk_bytes = 2 * need.size_bytes  # for the log, and for its rewrite
        if status.get("disk_usable_bytes", disk_bytes) < disk_bytes:
            raise OutOfDisk(
                f"{start} {disk_bytes:,} bytes on its disk, and can use {status['disk_usable_bytes']:,}. "
                "Free disk space, or add nodes"
            )


def _room(status: Mapping[str, int], limit: str) -> int:
    """Return how much a node can load. That may exceed its limit, because workers may have done so before a backup."""
    return status[limit] * status["restore_percent"] // 100


def check_evictions(before: Statuses, after: Statuses) -> None:
    """Raise `OutOfMemory` if nodes have evicted unmarked keys in between."""

    def unmarked(status: Mapping[str, int]) -> int:
        return status["evicted"] - status["evicted_marked"]

    evicted = sum(max(0, unmarked(status) - unmarked(before[name])) for name, status in after.items() if name in before)
    if evicted:
        raise OutOfMemory(f"the nodes have evicted {evicted:,} keys meanwhile, because they have reached their limits")


def _wait_until_freed(client: Client, needs: Mapping[str, Footprint], timeout: float) -> None:
    """Wait until the backup fits beside deleted queues. Nodes free them in batches, and count them until then."""
    give_up_at = time.monotonic() + timeout
    while time.monotonic() < give_up_at and any(
        0 < _room(status, "max_memory_bytes") < status["memory_bytes"] + needs[name].size_bytes
        for name, status in statuses_of(client, timeout).items()
        if name in needs
    ):
        time.sleep(_POLL_EVERY_S)


def check_no_loss(before: Table, after: Table) -> None:
    """Raise `DataLost` if a partition has lost writes between two tables, and has continued without them."""
    for partition, (old, new) in enumerate(zip(before.partitions, after.partitions, strict=True)):
        if new.reset_epoch != old.reset_epoch:
            raise DataLost(f"partition {partition} has lost its replicas meanwhile")


# -- the flows ----------------------------------------------------------------------------------------------------


def prepare(backup: Backup, core: ClientCore, deliveries: Deliveries, *, replace: bool) -> Flow[None]:
    """Let all partitions continue above the numbers of a backup. This changes no data, and shows that they serve.

    Raises:
        CommandError: the cluster is not empty, and `replace` is not set.
    """
    if not replace:
        yield from _check_empty(core, deliveries)
    # With the age of the backup, a second restore does not repeat the numbers that followed the first one.
    skipped = _NUMBERS_SKIPPED + max(0, now_ms() - backup.started_ms) * limits.NUMBERS_PER_MS
    number = min(backup.highest_number + skipped, limits.SKIPPED_NUMBER_MAX)
    yield _for_all(deliveries, (SKIP_NUMBERS, number))


def delete_all(core: ClientCore, deliveries: Deliveries) -> Flow[None]:
    """Delete all keys and queues."""
    yield from prefixes.delete(b"", core)
    # The shards are deleted one by one: an interrupted restore may have left a queue without its first one.
    while shards := (yield from _queue_shards(deliveries)):
        yield Call([(partition, (queue_commands.DELETE_QUEUE, key)) for partition, key in shards], list)


def load_states(
    backup: Backup, deliveries: Deliveries, progress: Progress = SILENT, *, with_cache: bool = True
) -> Flow[Loaded]:
    """Load a backup into an empty cluster, after `prepare`.

    Raises:
        CommandError: the cluster has not accepted a queue or a message.
    """
    found = keys = messages = size_bytes = 0
    parts: list[PlacedCommand] = []
    shards: dict[bytes, Shard] = {}
    share = 0.0
    progress.begin("restore", BYTES)
    for state in backup.states(progress, with_payloads=False):
        found += len(state.frozen.keys.records)
        frozen = state.frozen if with_cache else _without_cache(state.frozen)
        for partition, command in key_commands(frozen, deliveries.partition_of):
            parts.append((partition, command))
            size_bytes += commands.size_of(command)
            if size_bytes >= _CALL_BYTES:
                keys += yield Call(parts, sum)
                parts, size_bytes = [], 0
        keys += yield from _load_collections(frozen, deliveries.partition_of)
        shards |= state.queues.shards
        share += state.share
        del state, frozen  # before the next one is read
        if share >= _SHARE_AT_ONCE or len(shards) >= _SHARDS_AT_ONCE or _message_count(shards) >= _MESSAGES_AT_ONCE:
            keys += yield Call(parts, sum)
            messages += yield from _load_queues(backup, shards, deliveries.partition_of)
            parts, size_bytes, shards, share = [], 0, {}, 0.0
    keys += yield Call(parts, sum)
    messages += yield from _load_queues(backup, shards, deliveries.partition_of)
    return Loaded(keys, messages, found - keys)


def _without_cache(frozen: Frozen) -> Frozen:
    """Remove the keys that are marked as cache from a state, and return it."""
    for key in list(frozen.keys.cache):
        frozen.keys.remove(key)
    return frozen


def _message_count(shards: dict[bytes, Shard]) -> int:
    return sum(len(shard.messages) for shard in shards.values())


def _for_all(deliveries: Deliveries, command: Command) -> Call[list[Any]]:
    return Call([(partition, command) for partition in range(deliveries.partition_count)], list)


def _queue_shards(deliveries: Deliveries) -> Flow[list[tuple[int, bytes]]]:
    """Return (partition, key) of the first shards of each partition."""
    pages = yield _for_all(deliveries, (LIST_QUEUES, b""))
    return [(partition, row[0]) for partition, (_, rows) in enumerate(pages) for row in rows]


def _check_empty(core: ClientCore, deliveries: Deliveries) -> Flow[None]:
    keys = yield from prefixes.count(b"", core)
    shards = yield from _queue_shards(deliveries)
    if keys or shards:
        found = f"{keys:,} keys" if keys else f"queue {name_text(queue_of(shards[0][1]))!r}"
        raise CommandError(
            f"restore: the cluster is not empty, it has {found}: to delete all its data first, use --replace"
        )


def key_commands(frozen: Frozen, partition_of: Callable[[bytes], int]) -> Iterator[PlacedCommand]:
    """Yield (partition, LOAD or its variant for cache) for all keys but those of collections."""
    rows_by_target: dict[tuple[int, int], list[Any]] = {}  # by partition and code
    bytes_by_target: dict[tuple[int, int], int] = {}
    for key, record, at_ms, is_cache in frozen.keys.rows():
        if key in frozen.keys.collections:
            continue
        target = partition, code = partition_of(key), CACHE_VARIANTS[kv.LOAD] if is_cache else kv.LOAD
        rows = rows_by_target.setdefault(target, [])
        size_bytes = bytes_by_target.get(target, 0) + len(key) + len(record)
        if rows and (len(rows) == 3 * limits.LOAD_MAX or size_bytes > _COMMAND_BYTES):
            yield partition, (code, tuple(rows))
            rows.clear()
            size_bytes = len(key) + len(record)
        rows += key, record, at_ms
        bytes_by_target[target] = size_bytes
    for (partition, code), rows in rows_by_target.items():
        yield partition, (code, tuple(rows))


def collection_commands(frozen: Frozen, key: bytes) -> Iterator[Command]:
    """Yield the command that creates a collection, then those that add its other members.

    The others do nothing if the key has expired or was evicted. The commands of a list have to be applied in order.
    """
    found = frozen.keys.collections[key]
    pairs = batches(found.members.items(), _COMMAND_BYTES)
    version = version_of(frozen.keys.records[key])
    at_ms = frozen.keys.expires_at_ms.get(key, 0)
    creation = members.LOAD_COLLECTION, key, found.kind, next(pairs), at_ms, version
    yield as_cache(creation) if key in frozen.keys.cache else creation
    if found.kind == LIST:
        yield from (lists.push_command(key, more[1::2], is_right=True, must_exist=True) for more in pairs)
    else:
        yield from (
            members.put_members_command(key, found.kind, more, flags=kv.NX | members.KEY_EXISTS) for more in pairs
        )


def _load_collections(frozen: Frozen, partition_of: Callable[[bytes], int]) -> Flow[int]:
    """Load the collections of a partition, and return how many were created."""
    created = 0
    for batch in _batches(next(collection_commands(frozen, key)) for key in frozen.keys.collections):
        results = yield Call([(partition_of(command[1]), command) for command in batch], list)
        created += sum(results)
        incomplete = [
            command[1]
            for command, is_new in zip(batch, results, strict=True)
            if is_new
            and commands.COMMANDS[command[0]].step_count(command) < frozen.keys.collections[command[1]].members.length
        ]
        for more in _batches(one for key in incomplete for one in islice(collection_commands(frozen, key), 1, None)):
            yield Call([(partition_of(command[1]), command) for command in more], list)
    return created


def _batches(loads: Iterator[Command]) -> Iterator[list[Command]]:
    """Yield the commands for one call at a time. A node applies a member more slowly than a key.

    A PUSH ends its call, because a retry can change the order of the commands in one.
    """
    batch: list[Command] = []
    size_bytes = 0
    for command in loads:
        batch.append(command)
        size_bytes += commands.size_of(command)
        if size_bytes >= _MEMBERS_CALL_BYTES or command[0] == lists.PUSH:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def _load_queues(backup: Backup, shards: dict[bytes, Shard], partition_of: Callable[[bytes], int]) -> Flow[int]:
    """Load queue shards, and return the number of their messages. The messages of each shard are loaded in order."""
    are_new = yield Call([(partition_of(key), queue_command(key, shard)) for key, shard in shards.items()], list)
    for key, is_new in zip(shards, are_new, strict=True):
        if not is_new:
            raise CommandError(f"queue {name_text(queue_of(key))!r} exists already")
    loaded = 0
    contents = deque(
        (partition_of(key), content_commands(key, shard, backup.payload_of)) for key, shard in shards.items()
    )
    while parts := _next_of_each(contents):
        counts = yield Call(parts, list)
        codes = [command[0] for _, command in parts]
        loaded += sum(count for code, count in zip(codes, counts, strict=True) if code in LOADING_MESSAGES)
    if loaded < _message_count(shards):
        raise CommandError(f"the cluster has accepted {loaded:,} of {_message_count(shards):,} messages")
    return loaded


def _next_of_each(contents: deque[tuple[int, Iterator[Command]]]) -> list[PlacedCommand]:
    """Return (partition, next command) for as many shards as fit into one call. The others come first in the next."""
    parts: list[PlacedCommand] = []
    size_bytes = 0
    for _ in range(len(contents)):
        partition, left = contents.popleft()
        command = next(left, None)
        if command is not None:
            contents.append((partition, left))
            parts.append((partition, command))
            size_bytes += commands.size_of(command)
            if size_bytes >= _CALL_BYTES:
                break
    return parts
