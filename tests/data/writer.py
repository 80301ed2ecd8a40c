"""Writes the files of a release. States and commands are those of the conformance test, so a new row needs no line.

Partition `HOME` has the prepared state of that test, and `_add_rare_states` adds the other kinds of snapshot items.
Another partition gets the same state from its log, and then all commands. Their entries are appended to the log of the
stopped node: a running one would finish the transactions, and refuse to log commands that cannot succeed.
"""

from collections.abc import Iterable
from io import BytesIO
from pathlib import Path
from random import Random

from gimmal.backup.writing import BackupWriter
from gimmal.hashing import key_slot, partition_of
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import append_frame
from gimmal.store import keys as kv, members
from gimmal.store.collection import SET, SMALL_MEMBERS_MAX
from gimmal.store.engine import Engine, backup_chunks, highest_number
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.declaring import COLLECT_DEATHS
from gimmal.store.queues.default_group import DECLARE_GROUPS
from gimmal.store.queues.shard_keys import notices_key
from gimmal.store.results import Refused
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.backups import PAUSE
from gimmal.store.transactions.commands import commit_command, prepare_command
from gimmal.types import Command
from gimmal.version import FEATURE_LEVEL
from gimmal.wire.codec import encode, pack_integer, pack_tree, unpack_tree
from gimmal.wire.commands import Spec
from gimmal.wire.limits import INTEGER_MAX, PAUSE_MS_MAX, TRANSACTION_HOLD_MS_MAX
from gimmal.wire.queue_settings import given_of
from gimmal.wire.replication_messages import Append
from tests.data import HOME, contents_in, exchange, messages_in, started, states_of
from tests.examples import CLIENT, GROUPS, SHARD, command_of, specs, value_of
from tests.harness.cluster.stored_node import PARTITIONS, START_MS, StoredNode
from tests.unit.test_conformance import OnDisk, examples_of
from tests.unit.wire import test_codec, test_peer_codec

_TAGS = {partition_of(key_slot(tag), PARTITIONS): tag for tag in (b"{more%d/0}" % number for number in range(10))}
"""A hash tag in each partition. It is as long as `SHARD`, so it can replace that in msgpack."""

_TAIL, _DECIDED, _PREPARED = (partition for partition in range(PARTITIONS) if partition != HOME)
_NOW_MS = START_MS + 1_500
_CHUNK_BYTES = 256
_CANDIDATES = 500

TRANSFER = {_TAGS[_DECIDED] + b"from": pack_integer(-5), _TAGS[_PREPARED] + b"to": pack_integer(5)}
"""The writes of a transaction that has committed at its coordinator, and is only prepared in the other partition."""


def write_release(directory: Path) -> None:
    """Create a folder with all files but `formats.txt`."""
    examples = {spec: examples_of(spec) for spec in specs()}
    logged = [
        (*command, *(value_of(shape, Random(spec.code)) for shape in spec.added))
        for spec, commands in examples.items()
        if spec.write is not None
        for command in commands
    ]
    write_data(directory, logged)
    _write_lines(directory / "contents.txt", contents_in(directory))
    messages = [message for golden in (test_codec.GOLDEN, test_peer_codec.GOLDEN) for message, _ in golden.values()]
    _write_lines(directory / "messages.txt", (f"{type(one).__name__}: {encode(one).hex()}" for one in messages))
    # The first example of a write changes the state if any does. The last one is mostly refused.
    _, state = states_of(directory)[HOME]
    examples |= {spec: [_longest_read(spec, state)] for spec in specs() if spec.read is not None}
    chosen = [command for found in examples.values() for command in dict.fromkeys([found[0], found[-1]])]
    _write_lines(directory / "commands.txt", (exchange(started(directory), command).line() for command in chosen))


def _longest_read(spec: Spec, state: Engine) -> Command:
    """Return the example of a read that finds the most."""
    rng = Random(spec.code)
    reads = [command_of(spec, rng, GROUPS) for _ in range(_CANDIDATES)]
    results = [state.read(_NOW_MS, command) for command in reads]
    sizes = [0 if not result or type(result) is Refused else len(repr(result)) for result in results]
    return reads[sizes.index(max(sizes))]


def _write_lines(file: Path, lines: Iterable[str]) -> None:
    file.write_text("".join(f"{line}\n" for line in lines))


def write_data(directory: Path, commands: Iterable[Command] = ()) -> None:
    """Create a data directory with each kind of state and with `commands` at the end of its log, and its backup."""
    node = OnDisk().node
    appends = [message for message in messages_in(node.segments) if isinstance(message, Append)]
    sections = [section for append in appends for section in append.sections if section[0] == HOME]
    _, *preparation = [entry[-1] for section in sections for entry in section[-1]]  # each partition has the no-op
    _add_rare_states(node)
    tail = [unpack_tree(pack_tree(command).replace(SHARD, _TAGS[_TAIL])) for command in (*preparation, *commands)]
    _append(node, _TAIL, tail, uncommitted=1, after_snapshots=True)
    (directory / "log").mkdir(parents=True)
    (directory / "journal").write_bytes(node.journal.read())
    for first in node.segments.segments():
        (directory / "log" / f"{first:020}").write_bytes(node.segments.read(first))
    (directory / "backup").write_bytes(_backup_of(directory, node.core.control.cluster))


def _add_rare_states(node: StoredNode) -> None:
    """Add what the prepared state lacks, and stop the node."""
    queue, group = _TAGS[_DECIDED], b"default"
    node.ask((SKIP_NUMBERS, 1_000), partition=_DECIDED)
    node.ask(members.put_members_command(queue + b"set", SET, (b"a", b"", b"b", b"")))
    too_many = tuple(part for number in range(SMALL_MEMBERS_MAX + 1) for part in (b"%d" % number, b""))  # to be packed
    node.ask(members.put_members_command(queue + b"large set", SET, too_many))
    node.ask((queue_commands.DECLARE, queue, given_of(max_length=9, retention=10**10)))
    messages = (b"done", b"", b""), (b"urgent", b"", b"")
    node.ask(queue_commands.produce_command(queue, messages, expires_ms=600_000, priority=3))
    for request, code in enumerate((queue_commands.RELEASE, queue_commands.ACK), 1):  # a redelivery leaves its token
        consume = queue_commands.CONSUME, queue, group, (CLIENT, b"Ada"), request, (1, 0, 0, 0)
        ((number, token, *_),) = node.ask(consume)
        node.ask((code, queue, group, CLIENT, ((number, token),)))
    node.ask((queue_commands.UPDATE, queue, given_of(rate=10, max_in_flight=5, idle_ttl=10**10)))
    node.ask((queue_commands.DECLARE, notices_key(queue), given_of()))
    node.ask((COLLECT_DEATHS, notices_key(queue), True))
    dormant = SHARD + b"dormant/"  # in another partition, so that this one keeps the old rules for `default`
    node.ask((queue_commands.DECLARE, dormant, given_of()))
    node.ask(queue_commands.produce_command(dormant, messages))
    node.ask((DECLARE_GROUPS, dormant, (b"audit",), True))
    session = node.ask((OPEN_SESSION,), partition=_DECIDED)
    for key in (queue + b"count", queue + b"set"):  # the session keeps a reply and a refusal
        node.ask(kv.incr_command(key, 1), session)
    node.kill()
    _append(node, HOME, [])  # the disk lacks the last commit
    transaction, deadline_ms = b"committed, open.", _NOW_MS + TRANSACTION_HOLD_MS_MAX
    at_coordinator, elsewhere = ((kv.set_command(key, value),) for key, value in TRANSFER.items())
    prepare = prepare_command(transaction, elsewhere, coordinator=_DECIDED, hold_ms=TRANSACTION_HOLD_MS_MAX)
    commit = commit_command(transaction, at_coordinator, deadline_ms=deadline_ms, participants=(_PREPARED,))
    _append(node, _PREPARED, [prepare])
    _append(node, _DECIDED, [commit, (PAUSE, 1, PAUSE_MS_MAX)])


def _append(
    node: StoredNode, partition: int, commands: list[Command], *, uncommitted: int = 0, after_snapshots: bool = False
) -> None:
    """Append entries to the log of a stopped node. With `after_snapshots`, snapshots replace all earlier entries."""
    cluster = node.core.control.cluster
    log = WriteAheadLog(node.segments, cluster)
    log.has_failed = after_snapshots  # a start writes the log anew after an error of the disk
    list(log.restore(cluster))
    last, epoch = log.replicas[partition].last, log.replicas[partition].last_epoch
    entries = tuple((epoch, _NOW_MS, 0, 0, 0, command) for command in commands)
    section = partition, epoch, last, epoch, last + len(entries) - uncommitted, entries
    log.append(cluster, DiskWrite(1, [append_frame([section])]))
    log.close()


def _backup_of(directory: Path, cluster: bytes) -> bytes:
    file = BytesIO()
    writer = BackupWriter(file.write, cluster, b"mark", _NOW_MS)
    for partition, (last, engine) in states_of(directory).items():
        for index, chunk in enumerate(backup_chunks(engine, _CHUNK_BYTES, INTEGER_MAX)):
            writer.add(partition, index, highest_number(engine, last), pack_tree(chunk))
    writer.finish(_NOW_MS, level=FEATURE_LEVEL)
    return file.getvalue()
