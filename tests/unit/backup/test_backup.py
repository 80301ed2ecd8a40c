"""Backups without real sockets: the file, the reading of states, and their loading into other clusters."""

import tracemalloc
from contextlib import suppress
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import MagicMock, Mock

import pytest

from gimmal.admin.progress import Progress
from gimmal.backup import restore
from gimmal.backup.files import BackupError
from gimmal.backup.restore import (
    Loaded,
    check_evictions,
    check_room,
    delete_all,
    inspect,
    load_states,
    needs_by_node,
    prepare,
)
from gimmal.backup.restored_times import moved
from gimmal.backup.writing import Backup, BackupWriter, read_states
from gimmal.cli import main
from gimmal.client.calls.arguments import QueueName
from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import Flow
from gimmal.client.core.calls import Call
from gimmal.client.deliveries import Deliveries
from gimmal.cluster.table import RestoreMark
from gimmal.errors import CommandError, DataLost, FeatureNotEnabled, OutOfDisk, OutOfMemory
from gimmal.node.data import scans
from gimmal.store import keys as kv
from gimmal.store.cache import CACHE_VARIANTS, IS_CACHE, as_cache
from gimmal.store.footprint import Footprint
from gimmal.store.lists import PUSH
from gimmal.store.members import LOAD_COLLECTION
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.loading import LOAD_QUEUE
from gimmal.store.queues.reads import QUEUE_STATS
from gimmal.store.queues.tenant_commands import LOAD_PAUSES
from gimmal.store.snapshot import HEAD, RECORD
from gimmal.types import Command
from gimmal.version import OLDEST_LEVEL
from gimmal.wire.codec import pack_tree
from gimmal.wire.commands import size_of
from gimmal.wire.messages import Refusal
from gimmal.wire.segments import encode_frame
from tests.harness.cluster.fake_network import CLUSTER, FakeClient, World, three_nodes
from tests.harness.cluster.leaderships import component_of

T = TypeVar("T")
MARK = b"mark"
READER = 7
SHARD = QueueName(b"emails", is_tagged=False).key(0)
SETTINGS = (3, 30_000, 500, 300_000, 1, 0, 0, 10, None)


def run_flow(client: FakeClient, plan: Flow[T], calls_max: int = 100_000) -> T:
    """Run a plan to its end, or interrupt it after some calls."""
    result = None
    try:
        for _ in range(calls_max):
            call = plan.send(result)
            assert isinstance(call, Call)
            result = call.outcome() if call.is_done else run(client, call)
    except StopIteration as over:
        value: T = over.value
        return value
    plan.close()
    raise InterruptedError


def run(client: FakeClient, call: Call[T]) -> T:
    outcome = client.call(lambda _: call)
    while not outcome.is_done:
        client.world.run(0.01)
    result: T = outcome.result()
    return result


def one(client: FakeClient, key: bytes, *command: Any) -> Any:
    """Run one command of a key or queue shard."""
    code, *arguments = command
    deliveries = deliveries_of(client)
    (result,) = run(client, Call([(deliveries.partition_of(key), (code, key, *arguments))], list))
    return result


def deliveries_of(client: FakeClient) -> Deliveries:
    return Deliveries(len(client.world.table.partitions), b"c" * 16)


def backup_of(client: FakeClient) -> bytes:
    file = BytesIO()
    writer = BackupWriter(file.write, CLUSTER, MARK, 1_000)
    run_flow(client, read_states(client.core, READER, writer))
    writer.finish(2_000)
    return file.getvalue()


def restoring(client: FakeClient, data: bytes, *, replace: bool = False) -> Flow[Loaded]:
    """Run the flows of a restore."""
    backup, deliveries = Backup(data), deliveries_of(client)
    yield from prepare(backup, client.core, deliveries, replace=replace)
    if replace:
        yield from delete_all(client.core, deliveries)
    return (yield from load_states(backup, deliveries))


def load(client: FakeClient, data: bytes, *, replace: bool = False, calls_max: int = 100_000) -> Loaded:
    return run_flow(client, restoring(client, data, replace=replace), calls_max)


UNLIMITED = {"max_entries": 0, "max_memory_bytes": 0, "restore_percent": 100, "evicted": 0, "evicted_marked": 0}
"""The status of a node."""


def client_of(partitions: int) -> FakeClient:
    return World(table=replace(three_nodes(partitions), first_number=1)).connect()


@pytest.fixture
def source() -> FakeClient:
    """Return a client of a cluster with 300 keys, and a queue with 50 messages."""
    client = client_of(64)
    run(client, client.world.commands.set_many({f"key{number}": number for number in range(300)}, None))
    run(client, client.world.commands.set("brief", 1, 60.0, cache=True))
    assert one(client, SHARD, queue_commands.DECLARE, SETTINGS)
    one(client, SHARD, queue_commands.PRODUCE, (0, 0, 0), tuple((b"%d" % number, b"", b"") for number in range(50)))
    return client


@pytest.mark.slow
def test_the_progress_of_a_small_restore_follows_what_is_loaded(source: FakeClient) -> None:
    backup, other, shares = Backup(backup_of(source)), client_of(64), [0.0]

    class Recorded(Progress):
        def update(self, count: int, share: float | None) -> None:
            shares.append(share or 0.0)

    run_flow(other, prepare(backup, other.core, deliveries_of(other), replace=False))
    with pytest.raises(InterruptedError):
        run_flow(other, load_states(backup, deliveries_of(other), Recorded()), calls_max=1)
    assert shares[-1] < 0.05


@pytest.mark.slow
def test_payloads_of_all_sizes_are_restored(source: FakeClient) -> None:
    payloads = [bytes([size % 251]) * size for size in (1, 63, 64, 65, 200_000, 70, 300_000)]
    numbers = one(source, SHARD, queue_commands.PRODUCE, (0, 0, 0), tuple((item, b"", b"") for item in payloads))
    other = client_of(4)
    load(other, backup_of(source))
    (shard,) = (state.queues.shards[SHARD] for state in Backup(backup_of(other)).states() if state.queues.shards)
    assert [shard.messages[number].payload for number in numbers] == payloads


@pytest.mark.slow
def test_a_restore_does_not_hold_the_payloads_of_a_queue(source: FakeClient) -> None:
    for _ in range(20):
        one(source, SHARD, queue_commands.PRODUCE, (0, 0, 0), ((bytes(100_000), b"", b""),) * 10)
    data = backup_of(source)
    backup, sent_bytes = Backup(data), 0
    tracemalloc.start()
    try:
        needed_bytes = sum(footprint.size_bytes for footprint in inspect(backup, 0).footprints.values())
        flow = load_states(backup, deliveries_of(source))
        with suppress(StopIteration):
            call = next(flow)
            while isinstance(call, Call):
                sent_bytes += sum(size_of(command) for _, command in call.parts)
                call = flow.send(call.decode([1_000] * len(call.parts)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert min(needed_bytes, sent_bytes) > 20_000_000
    assert peak_bytes < len(data) / 3


def test_a_later_restore_does_not_repeat_the_versions_after_an_earlier_one(monkeypatch: pytest.MonkeyPatch) -> None:
    data, versions = small_backup(), []
    for at_ms in (5_000, 6_000):
        monkeypatch.setattr("gimmal.backup.restore.now_ms", lambda at_ms=at_ms: at_ms)
        client = client_of(2)
        load(client, data)
        versions.append(one(client, b"key", kv.SET, b"\1", 0, kv.VERSION, None))
    assert versions[1] - versions[0] == 1_000_000


# -- reading ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 4, 256])
def test_a_backup_is_loaded_into_clusters_with_other_partitions(source: FakeClient, partitions: int) -> None:
    other = client_of(partitions)
    assert load(other, backup_of(source)) == Loaded(301, 50)
    for build, key in ((Commands.get_versioned, "key7"), (Commands.get_versioned, "brief")):
        assert run(other, build(other.world.commands, key)) == run(source, build(source.world.commands, key))
    left_s = run(other, other.world.commands.ttl("brief", "linearizable"))
    assert 50 < left_s < 60
    assert one(other, SHARD, QUEUE_STATS, b"default")[0] == 50


@pytest.mark.slow
def test_later_versions_are_higher_than_all_before_also_of_deleted_keys(source: FakeClient) -> None:
    """Locks use them as fencing tokens, which other systems have seen."""
    for number in range(64):
        token = run(source, source.world.commands.claim(f"lock{number}", "Ada", 10.0))
        assert run(source, source.world.commands.delete(f"lock{number}"))
        if not number:
            other = client_of(4)
            load(other, backup_of(source))
        assert run(other, other.world.commands.claim(f"lock{number}", "Ada", 10.0)) > token


@pytest.mark.slow
def test_later_versions_are_higher_than_those_of_writes_after_the_backup(source: FakeClient) -> None:
    other = client_of(4)
    load(other, backup_of(source))
    for _ in range(200):
        run(source, source.world.commands.set("key7", 1))
    run(other, other.world.commands.set("key7", 1))
    then, now = (run(client, client.world.commands.get_versioned("key7")) for client in (source, other))
    assert then is not None
    assert now is not None
    assert now[1] > then[1]


@pytest.mark.slow
@pytest.mark.parametrize("items", [1, 7])
def test_a_state_that_is_not_kept_any_more_is_read_again(
    source: FakeClient, monkeypatch: pytest.MonkeyPatch, items: int
) -> None:
    monkeypatch.setattr(scans, "CHUNK_ITEMS", items)
    file = BytesIO()
    writer = BackupWriter(file.write, CLUSTER, MARK, 1_000)
    plan = read_states(source.core, READER, writer)
    call = next(plan)
    began_again = 0
    try:
        for turn in range(10_000):
            if turn in (4, 5, 9, 20, 35):  # as after a change of leaders
                for node in source.world.cores.values():
                    component_of(node, scans.StateReaders)._state_by_reader.clear()
            assert isinstance(call, Call)
            results = run(source, call)
            began_again += results.count(None)
            call = plan.send(results)
    except StopIteration:
        contents = writer.finish(2_000)
    assert began_again > 2
    assert contents == inspect(Backup(file.getvalue()), 0).contents, "the writer counts each partition once"
    assert load(client_of(4), file.getvalue()) == Loaded(301, 50)


def test_an_error_names_the_partition(source: FakeClient) -> None:
    source.world.refuse = lambda number: Refusal.DATA_LOST
    with pytest.raises(DataLost, match=r"^read chunk \(partition \d+, .*: full; all replicas are lost"):
        backup_of(source)


# -- loading ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_backup_is_not_loaded_into_a_cluster_with_data(source: FakeClient) -> None:
    data = backup_of(source)
    with pytest.raises(CommandError, match="not empty, it has 301 keys"):
        load(source, data)
    other = client_of(4)
    one(other, SHARD, queue_commands.DECLARE, SETTINGS)
    with pytest.raises(CommandError, match="not empty, it has queue 'emails'"):
        load(other, data)
    assert run(other, other.world.commands.get("key7", None, "linearizable")) is None


@pytest.mark.slow
@pytest.mark.parametrize("calls", range(4, 12))
def test_an_interrupted_restore_is_begun_again(source: FakeClient, calls: int) -> None:
    data = backup_of(source)
    other = client_of(4)
    run(other, other.world.commands.set("old", 1))
    try:
        load(other, data, replace=True, calls_max=calls)
    except InterruptedError:
        assert load(other, data, replace=True) == Loaded(301, 50)
    assert run(other, other.world.commands.get("old", None, "linearizable")) is None
    assert one(other, SHARD, QUEUE_STATS, b"default")[0] == 50


@pytest.mark.slow
def test_keys_that_were_written_during_a_restore_are_kept(source: FakeClient) -> None:
    other = client_of(4)
    plan = restoring(other, backup_of(source))
    call, is_written = next(plan), False
    with pytest.raises(StopIteration) as end:  # noqa: PT012 - the plan ends at one of its steps
        while isinstance(call, Call):
            if not is_written and call.parts and call.parts[0][1][0] == kv.LOAD:
                is_written = bool(run(other, other.world.commands.set("key7", "new")))
            call = plan.send(call.outcome() if call.is_done else run(other, call))
    assert end.value.value == Loaded(300, 50, skipped_keys=1)
    assert run(other, other.world.commands.get("key7", None, "linearizable")) == "new"


@pytest.mark.slow
def test_a_queue_that_was_created_during_a_restore_is_an_error(source: FakeClient) -> None:
    other = client_of(4)
    plan = restoring(other, backup_of(source))
    call = next(plan)
    while isinstance(call, Call) and call.parts[0][1][0] != LOAD_QUEUE:
        call = plan.send(run(other, call))
    one(other, SHARD, queue_commands.DECLARE, SETTINGS)
    assert isinstance(call, Call)
    with pytest.raises(CommandError, match="queue 'emails' exists already"):
        plan.send(run(other, call))


@pytest.mark.slow
def test_keys_that_have_expired_since_the_backup_are_reported(source: FakeClient) -> None:
    data, other = backup_of(source), client_of(4)
    other.world.run(61.0)
    assert load(other, data) == Loaded(300, 50, skipped_keys=1)


@pytest.mark.parametrize("command", [(kv.LOAD, (b"key", bytes(9), 5)), (LOAD_COLLECTION, b"key", 2, (b"m", b""), 5, 1)])
def test_the_times_of_cache_move_like_those_of_kept_keys(command: Command) -> None:
    assert moved(as_cache(command), 100) == as_cache(moved(command, 100)) != as_cache(command)


def test_the_pause_of_a_tenant_ends_by_the_time_of_the_new_cluster() -> None:
    assert moved((LOAD_PAUSES, SHARD, (b"a", 5, b"b", 7)), 100) == (LOAD_PAUSES, SHARD, (b"a", 105, b"b", 107))


# -- checks before a restore --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_need_of_each_node_is_what_it_has_after_the_restore(source: FakeClient) -> None:
    data, other = backup_of(source), client_of(4)
    needs = needs_by_node(inspect(Backup(data), 0).footprints, other.world.table)
    load(other, data)
    other.world.run(0.2)
    statuses = {f"n{number}": node.status() for number, node in enumerate(other.world.cores.values(), 1)}
    assert {name: (need.entries, need.size_bytes) for name, need in needs.items()} == {
        name: (status["entries"], status["memory_bytes"]) for name, status in statuses.items()
    }


@pytest.mark.parametrize(
    ("field", "enough", "error"),
    [("max_entries", 10, OutOfMemory), ("max_memory_bytes", 500, OutOfMemory), ("disk_usable_bytes", 1_000, OutOfDisk)],
)
def test_a_backup_must_fit_each_limit_of_each_node(field: str, enough: int, error: type[Exception]) -> None:
    needs = dict.fromkeys(("n1", "n2"), Footprint(10, 500))
    check_room(needs, {"n1": UNLIMITED, "n2": UNLIMITED | {field: enough}})
    with pytest.raises(error, match="nothing was changed: node n2 needs"):
        check_room(needs, {"n1": UNLIMITED, "n2": UNLIMITED | {field: enough - 1}})


def without_meta_group(monkeypatch: pytest.MonkeyPatch, client: FakeClient, statuses: object) -> None:
    """Let a restore run on data planes alone, which it cannot close."""
    monkeypatch.setattr(restore, "statuses_of", statuses)
    monkeypatch.setattr(restore, "mark_in", lambda _: RestoreMark())
    for name in ("close_cluster", "open_cluster", "as_restore"):
        monkeypatch.setattr(restore, name, MagicMock())


@pytest.mark.slow
@pytest.mark.parametrize(("room", "loaded"), [(302, Loaded(302, 50)), (301, Loaded(300, 50, skipped_keys=2))])
def test_a_backup_that_fits_only_without_its_cache_is_restored_without_it(
    source: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int, loaded: Loaded
) -> None:
    one(source, b"recent", CACHE_VARIANTS[PUSH], (b"\1",), 0, True, False)
    one(source, b"brief", kv.PERSIST)
    (tmp_path / "file").write_bytes(backup_of(source))
    other = client_of(1)
    status = UNLIMITED | {"max_entries": room}
    without_meta_group(monkeypatch, other, lambda *_: dict.fromkeys(("n1", "n2", "n3"), status))
    low_level = Mock(core=other.core, deliveries=deliveries_of(other))
    low_level.run_flow = lambda flow, *_, **__: run_flow(other, flow)
    monkeypatch.setattr(restore, "LowLevelClient", lambda _: low_level)
    assert restore.restore_backup(Mock(), tmp_path / "file", 60.0) == loaded
    assert sum(one(other, key, IS_CACHE) for key in (b"brief", b"recent", b"key7")) == loaded.keys - 300


@pytest.mark.slow
def test_a_restore_loads_nothing_until_the_deleted_data_is_freed(
    source: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(backup_of(source))
    steps: list[str] = []
    used_bytes = [10**6] * 3  # before the deletion, and at two looks after it

    def statuses(*_: object) -> restore.Statuses:
        steps.append("full" if used_bytes else "free")
        memory_bytes = used_bytes.pop() if used_bytes else 0
        return {"n1": UNLIMITED | {"max_memory_bytes": 10**6, "memory_bytes": memory_bytes}}

    low_level = Mock(core=source.core, deliveries=deliveries_of(source))
    low_level.run_flow = lambda flow, *_, **__: steps.append(flow.__name__)
    monkeypatch.setattr(restore, "LowLevelClient", lambda _: low_level)
    without_meta_group(monkeypatch, source, statuses)
    monkeypatch.setattr(restore, "_POLL_EVERY_S", 0)
    restore.restore_backup(Mock(), tmp_path / "file", 60.0, replace=True)
    assert steps == ["full", "prepare", "prepare", "delete_all", "full", "full", "free", "load_states", "free"]


@pytest.mark.slow
def test_a_cluster_below_the_level_of_the_backup_is_not_restored(
    source: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(backup_of(source))
    without_meta_group(monkeypatch, source, lambda *_: {})
    low_level = Mock()
    low_level.core.table.level = OLDEST_LEVEL - 1
    monkeypatch.setattr(restore, "LowLevelClient", lambda _: low_level)
    with pytest.raises(FeatureNotEnabled, match=f"gimmal features --enable {OLDEST_LEVEL}"):
        restore.restore_backup(Mock(), tmp_path / "file", 60.0, replace=True)
    assert not low_level.run_flow.called


def test_evictions_during_a_restore_are_an_error_unless_the_keys_were_marked() -> None:
    check_evictions({"n1": UNLIMITED | {"evicted": 5}}, {"n1": UNLIMITED | {"evicted": 5}})
    check_evictions({"n1": {"evicted": 5, "evicted_marked": 1}}, {"n1": {"evicted": 7, "evicted_marked": 3}})
    with pytest.raises(OutOfMemory, match="evicted 2 keys"):
        check_evictions({"n1": UNLIMITED | {"evicted": 5}}, {"n1": UNLIMITED | {"evicted": 7}})


@pytest.mark.parametrize(
    ("number", "version", "partitions", "problem"),
    [
        ("7", 1, 1, "its contents are malformed"),
        (2**63 - 1, 1, 1, "its contents are malformed"),
        (7, 8, 1, "the version of key 'key' is above the highest number"),
        (7, 1, 2, "'key' belongs to another partition"),
        (7, 1, 3, "partitions must be a power of two"),
    ],
)
def test_wrong_numbers_behind_valid_checksums_are_found(
    number: Any, version: int, partitions: int, problem: str
) -> None:
    file = BytesIO()
    writer = BackupWriter(file.write, CLUSTER, MARK, 1_000)
    items = (HEAD, 0, 0, 1, 0, 0), (RECORD, b"key", version.to_bytes(8, "big") + b"\1", 0)
    writer.add(0, 0, number, pack_tree((0, items)))
    writer.finish(2_000, partitions)
    with pytest.raises(BackupError, match=problem):
        inspect(Backup(file.getvalue()), 0)


# -- the file -----------------------------------------------------------------------------------------------------


def small_backup() -> bytes:
    client = client_of(2)
    run(client, client.world.commands.set("key", "value"))
    return backup_of(client)


def test_every_missing_end_and_every_changed_bit_is_found() -> None:
    data = small_backup()
    assert [len(state.frozen.keys.records) for state in Backup(data).states()] in ([0, 1], [1, 0])
    for end in range(len(data)):
        with pytest.raises(BackupError):
            Backup(data[:end])
    for place in range(len(data)):
        for bit in range(8):
            changed = bytearray(data)
            changed[place] ^= 1 << bit
            with pytest.raises(BackupError):
                Backup(bytes(changed))
    with pytest.raises(BackupError, match="no valid frame at byte"):
        Backup(data + b"more")
    first, second, *_ = (place for place in range(len(data)) if data.startswith(MARK, place + 26))
    assert first == 0
    start, end = second + 26, data.index(MARK, second + 30)
    with pytest.raises(BackupError, match="no valid frame at byte"):
        Backup(data[:start] + data[end:])


def test_a_file_without_its_contents_is_incomplete() -> None:
    file = BytesIO()
    writer = BackupWriter(file.write, CLUSTER, MARK, 1_000)
    with pytest.raises(BackupError, match="its end is missing"):
        Backup(file.getvalue())
    writer.add(0, 0, 5, pack_tree((0, ())))
    with pytest.raises(BackupError, match="its end is missing"):
        Backup(file.getvalue())


def test_contents_that_do_not_say_whether_they_are_consistent_are_refused() -> None:
    file = BytesIO()
    BackupWriter(file.write, CLUSTER, MARK, 1_000)
    with pytest.raises(BackupError, match="its contents are malformed"):
        Backup(file.getvalue() + encode_frame(MARK, 1, 0, pack_tree((1_000, 2_000, ((0, ()),)))))


def test_the_command_line_checks_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, data = tmp_path / "cluster.gimmal", small_backup()
    path.write_bytes(data)
    assert main(["backup", "--check", str(path)]) == 0
    assert f"{path}: 1 key, 0 queues with 0 messages, read at " in capsys.readouterr().out
    for content, problem in ((data[:-1], "it is incomplete or damaged"), (b"", "it is empty")):
        path.write_bytes(content)
        assert main(["backup", "--check", str(path)]) == 1
        assert f"BackupError: cannot read backup {path}: {problem}" in capsys.readouterr().err


def test_a_backup_of_a_later_format_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("gimmal.backup.writing._FORMAT", 3)
        data = small_backup()
    with pytest.raises(BackupError, match=r"it has format 3, and this version of gimmal reads formats up to 2\. Use"):
        Backup(data)
    with pytest.raises(BackupError, match="not a gimmal backup"):
        Backup(b"PK\3\4 some other file")
