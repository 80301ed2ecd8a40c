"""Real nodes load the data directory and the backup of a real node of commit 17d3f2d.

That node had four partitions. It got the data that `check` expects, and a `delete_prefix` as the last write of a write
session. Then it was restarted once, so its snapshots have the reply of that write. Commit 17d3f2d cannot load them.
"""

import shutil

from gimmal import Client
from gimmal.client.admin.backup import Backup
from gimmal.client.admin.restore import restore_backup
from gimmal.testing import LocalCluster
from tests.data import DIRECTORY

STORED = DIRECTORY / "17d3f2d"
KEYS = {"text": "Ada", "bytes": b"\x00\xff", "tree": {"list": [1, 2.5, None]}, "expiring": "Grace", "counter": 41}
KEYS |= {f"user:{number}": number for number in range(8)}
STATES = "pending", "in_progress", "delayed", "dead_letter", "completed"


def check(db: Client) -> None:
    """Check the data without changing it. The TTL and the delay were 50 years."""
    assert db.get_many(list(db.scan())) == KEYS
    assert db.get_versioned("text") == ("Ada", 3)
    assert [key for key in KEYS if db.ttl(key) > 0] == ["expiring"]
    (summary,) = db.queues()
    assert (summary.name, summary.settings["shards"], summary.settings["max_retries"]) == ("emails", 2, 7)
    counts = {group: [stats[state] for state in STATES] for group, stats in summary.groups.items()}
    assert counts == {"default": [3, 0, 1, 1, 1], "archive": [5, 0, 1, 0, 0]}
    (letter,) = db.queue("emails").dead_letters()
    assert (letter.payload, letter.consumer, letter.error) == ("dead", "worker", "no address")


def use(db: Client) -> None:
    """Continue with the counter, and consume the messages."""
    assert db.incr("counter") == 42
    queue, headers = db.queue("emails"), {}
    for _ in range(3):
        message = queue.consume(timeout=30)
        assert message is not None
        headers[message.payload] = message.headers
        queue.ack(message)
    assert headers == {"once": {"trace": "1"}, "first": {}, "second": {}}
    assert [payload for payload in headers if payload != "once"] == ["first", "second"], "they have one group key"


def test_a_node_starts_twice_with_the_data_directory() -> None:
    with LocalCluster(1, partitions=4, data_dir=True) as cluster:
        cluster.kill("n1")
        shutil.rmtree(cluster._data_dir("n1"))
        shutil.copytree(STORED / "node", cluster._data_dir("n1"))
        for _ in range(2):  # the second start reads the log that the first one has rewritten
            cluster.restart("n1")
            cluster.wait_healthy()
            with cluster.connect(timeout=30) as db:
                check(db)
        with cluster.connect(timeout=30) as db:
            use(db)


def test_the_backup_is_restored() -> None:
    backup = STORED / "backup"
    with LocalCluster(1, partitions=8) as cluster, cluster.connect(timeout=30) as db:
        restore_backup(db, backup, 30.0)
        check(db)
        use(db)
    # A deduplication id expires after five minutes, so only the file still shows it.
    shards = [shard for state in Backup(backup.read_bytes()).states() for shard in state.queues.shards.values()]
    assert [dedup_id for shard in shards for dedup_id in shard.dedup] == [b"order-7"]
