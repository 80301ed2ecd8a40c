"""Retention and replay with real nodes."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gimmal import Client, InvalidArgument, MessageStatus, Queue, QueueNotFound, QueueSettingsMismatch
from gimmal.admin.requests import ask_status
from gimmal.backup.restore import restore_backup
from gimmal.backup.writing import back_up
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until

DAY_S = 86_400


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[Client]:
    with gimmal_cluster.connect(timeout=30.0) as client:
        yield client


def take(queue: Queue, count: int, group: str = "default") -> list[int]:
    """Consume and acknowledge so many messages, and return their payloads."""
    found: list[int] = []
    while len(found) < count:
        messages = queue.consume_many(count - len(found), timeout=30.0, group=group)
        assert messages, f"only {len(found)} of {count} messages arrived"
        queue.ack_many(messages)
        found += [message.payload for message in messages]
    return found


def fact(cluster: LocalCluster, name: str, which: str) -> int:
    return int(ask_status(cluster.addresses[name], 30.0)[which])


def test_read_returns_the_last_messages_in_pages(db: Client, key: str) -> None:
    queue = db.queue(key, retention=DAY_S, retention_length=100)
    assert queue.read() == []
    ids = queue.produce_many(range(250), headers={"trace": "1"})
    first = queue.read(limit=60)
    messages = first + db.queue(key).read(first[-1])
    assert [(one.id, one.payload) for one in messages] == list(zip(ids, range(250), strict=True))[-100:]
    assert (first[0].headers, first[0].status) == ({"trace": "1"}, MessageStatus.RETAINED)
    assert (queue.read(ids[0], 1), queue.read(ids[-1])) == (first[:1], [])
    with pytest.raises(InvalidArgument, match="not consumed"):
        queue.ack(first[0])
    queue.delete()
    assert queue.read() == []


def test_a_work_queue_keeps_its_jobs_until_it_is_declared_a_log(db: Client, gimmal: Shell, key: str) -> None:
    queue = db.queue(key, retention=DAY_S, retention_length=10, shards=2, log_only=False)
    queue.produce_many(range(100))
    assert queue.stats()["pending"] == 100
    with pytest.raises(QueueSettingsMismatch, match="log_only is False, not True"):
        db.queue(key, retention=DAY_S, log_only=True).produce(0)
    assert gimmal("queue", "update", key, "--log-only")[0] == 0
    for _ in range(2):  # one call for each shard
        queue.produce_many(range(100, 200))
    assert (queue.stats()["pending"], queue.stats()["expired"]) == (110, 190)


def test_a_group_begins_at_the_time_of_a_message_in_all_shards(db: Client, key: str) -> None:
    queue = db.queue(key, retention=DAY_S, shards=2)
    queue.produce_many(range(10))
    last_at = max(queue.read(shard=shard)[-1].created_at for shard in range(2))
    wait_until(lambda: time.time() > last_at + 0.05, "the time has advanced")
    ids = queue.produce_many(range(10, 20))
    later = [one for shard in range(2) for one in queue.read(shard=shard) if one.id in ids]
    assert queue.create_group("audit", since=min(one.created_at for one in later))
    assert not queue.create_group("audit", since=0)
    assert queue.stats("audit")["pending"] == 10
    assert sorted(take(queue, 10, "audit")) == list(range(10, 20))
    for arguments in ({"shard": 2}, {"after": "1-5", "shard": 0}, {"after": "five"}, {"limit": 1_001}):
        with pytest.raises(InvalidArgument):
            queue.read(**arguments)


def test_the_messages_of_transactions_and_schedules_are_retained(db: Client, key: str) -> None:
    queue = db.queue(key, retention=DAY_S)
    with db.transaction() as tx:
        tx.incr(key)
        tx.produce(queue, "committed")
    wait_until(lambda: bool(queue.read()), "the transaction is finished")
    queue.schedule("often", "fired", every=0.1)
    wait_until(lambda: len(queue.read()) > 1, "the schedule fires")
    queue.unschedule("often")
    queue.create_group("audit", since=0)
    assert [message.payload for message in queue.consume_many(2, group="audit")] == ["committed", "fired"]


def test_replay_needs_retention(db: Client, key: str) -> None:
    queue = db.queue(key)
    calls: list[Callable[[], object]] = [queue.read, lambda: queue.create_group("audit", since=0)]
    for call in calls:
        with pytest.raises(QueueNotFound):
            call()
    with pytest.raises(InvalidArgument, match="needs a retention"):
        db.queue(key, retention_length=5)
    queue.produce("not retained")
    for call in (*calls, lambda: queue.update(retention_length=5)):
        with pytest.raises(InvalidArgument, match="retention"):
            call()
    queue.update(retention=DAY_S)
    queue.update(retention_length=5)
    assert (queue.read(), queue.groups()) == ([], ["default"])


def test_the_command_line_reads_and_replays(gimmal: Shell, key: str) -> None:
    gimmal("queue", "produce", key, "before")
    assert gimmal.json("queue", "read", key)[1]["error"] == "InvalidArgument"
    assert gimmal("queue", "update", key, "--retention", "600", "--retention-length", "2")[0] == 0
    _, b, c = gimmal("queue", "produce", key, "a", "b", "c")[1].split()
    assert gimmal("queue", "read", key)[1].split() == ["id", "payload", b, '"b"', c, '"c"']
    assert [one["payload"] for one in gimmal.json("queue", "read", key, "--after", b)[1]["messages"]] == ["c"]
    assert [line.split()[-2:] for line in gimmal("queues")[1].splitlines() if key in line] == [["2", "no"]]
    assert [one["retained"] for one in gimmal.json("queues")[1]["queues"] if one["queue"] == key] == [2]
    assert gimmal("queue", "create-group", key, "audit", "--since", "yesterday")[0] == 2
    for since in ("0", "2020-01-01T00:00Z"):
        assert [gimmal("queue", "create-group", key, "audit", "--since", since)[0] for _ in range(2)] == [0, 1]
        assert gimmal("queue", "consume", key, "--group", "audit", "-n", "5") == (0, "b\nc\n", "")
        assert [gimmal("queue", "delete-group", key, "audit")[0] for _ in range(2)] == [0, 1]


@pytest.mark.slow
def test_an_idle_queue_frees_its_messages(full: bool, report: Callable[[str], None]) -> None:
    with LocalCluster(3, partitions=16, max_memory="1gb") as cluster, cluster.connect(timeout=30.0) as db:
        queue = db.queue("events", retention=0.5, log_only=True)
        queue.read()
        empty_bytes = fact(cluster, cluster.leader_of_queue("events"), "memory_bytes")
        queue.produce_many(range(5_000))
        began_s = time.monotonic()
        wait_until(
            lambda: all(fact(cluster, name, "memory_bytes") <= empty_bytes for name in cluster.names),
            "all nodes have freed the messages",
            2.0 if full else 30.0,
        )
        report(f"retention=0.5: 5,000 messages were freed on 3 nodes after {time.monotonic() - began_s:.2f} s")
        assert queue.stats()["expired"] == 5_000


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_late_group_gets_all_messages_in_order_through_a_failover_and_a_snapshot(
    report: Callable[[str], None],
) -> None:
    with LocalCluster(3, partitions=16, data_dir=True) as cluster, cluster.connect(timeout=60.0) as db:
        queue = db.queue("events", retention=DAY_S)
        queue.produce_many(range(5_000))
        assert take(queue, 5_000) == list(range(5_000))
        queue.create_group("audit", since=0)
        found = take(queue, 700, "audit")
        cluster.kill(*cluster.names)  # afterwards logs lack the entries, so a new replica needs a snapshot
        for name in cluster.names:
            cluster.start(name)
        cluster.wait_healthy()
        found += take(queue, 700, "audit")

        killed = cluster.leader_of_queue("events")
        cluster.kill(killed)
        queue.produce_many(range(5_000, 5_500))
        found += take(queue, 700, "audit")
        added = cluster.add_node()
        cluster.forget(killed)
        found += take(queue, 700, "audit")
        cluster.wait_balanced()
        snapshots = sum(fact(cluster, name, "snapshots_sent") for name in cluster.pids)
        assert snapshots > 0
        assert cluster.compare_replicas(30.0).is_good, f"{added} has the retained messages and the cursor"

        cluster.kill(cluster.leader_of_queue("events"))
        for first in range(5_500, 6_500, 100):
            queue.produce_many(range(first, first + 100))
            found += take(queue, 370, "audit")
        assert found == list(range(6_500))
        assert queue.consume(timeout=0, group="audit") is None
        report(f"replayed {len(found):,} messages in order, with 2 killed leaders and {snapshots} snapshots")


@pytest.mark.alone
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_many_retained_messages_fence_no_node_and_are_restored(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], full: bool, report: Callable[[str], None]
) -> None:
    count = 1_000_000 if full else 20_000
    with LocalCluster(3, partitions=16) as cluster, cluster.connect(timeout=60.0) as db:
        queue = db.queue("events", retention=DAY_S, log_only=True)
        for first in range(0, count, 5_000):
            queue.produce_many(range(first, first + 5_000))
        wait_until(lambda: has_all_in_sync(cluster), "all replicas are in sync")
        fenced_before = [cluster.logs(name).count("was fenced") for name in cluster.names]
        began_s = time.monotonic()
        queue.create_group("audit", since=0)
        created_s = time.monotonic() - began_s
        assert take(queue, 1_500, "audit") == list(range(1_500))
        status, output, errors = Shell(capsys)("verify", "--seeds", cluster.seeds)
        assert status == 0, output + errors
        back_up(db, tmp_path / "backup", 60.0)
        assert [cluster.logs(name).count("was fenced") for name in cluster.names] == fenced_before
        report(f"{count:,} retained messages: create_group took {created_s * 1000:.0f} ms, no node was fenced")
    with LocalCluster(1, partitions=32) as cluster, cluster.connect(timeout=60.0) as db:
        assert restore_backup(db, tmp_path / "backup", 60.0).messages == count
        queue, found = db.queue("events"), list[int]()
        page = queue.read(limit=1_000)
        while page:
            found += [message.payload for message in page]
            page = queue.read(page[-1], 1_000)
        assert found == list(range(count))
        assert queue.stats("audit")["pending"] == count - 1_500
        assert take(queue, 3_000, "audit") == list(range(1_500, 4_500))
        report(f"restored {len(found):,} retained messages, and the cursor of the group")
