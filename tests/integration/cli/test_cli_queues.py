"""`gimmal queue` and `gimmal queues` against real nodes."""

from gimmal import App
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until


def test_a_message_goes_through_a_queue(gimmal: Shell, key: str) -> None:
    status, first, _ = gimmal("queue", "produce", key, "hello")
    assert (status, first.startswith("0-")) == (0, True)
    assert gimmal("queue", "produce", key, "42", "-7", "two words")[1].count("\n") == 3
    assert gimmal("queue", "consume", key, "--keep")[1] == "hello\n"
    assert gimmal("queue", "consume", key, "-n", "3") == (0, "hello\n42\n-7\n", "")
    assert gimmal("queue", "consume", key) == (0, "two words\n", "")
    assert gimmal("queue", "consume", key, "--wait", "0.1") == (1, "", f"queue {key!r} has no ready messages\n")
    assert gimmal("queue", "stats", key)[1].splitlines()[:3] == [
        "waiting      0",
        "running      0",
        "completed    4",
    ]
    assert gimmal("queue", "groups", key) == (0, "default\n", "")


def test_the_statistics_say_how_many_nodes_lead_a_queue(gimmal: Shell, gimmal_cluster: LocalCluster, key: str) -> None:
    def spread(name: str) -> tuple[int, int]:
        _, stats = gimmal.json("queue", "stats", name)
        return stats["shards"], stats["leader_nodes"]

    gimmal("queue", "produce", f"{key}1", "a")
    assert spread(f"{key}1") == (1, 1)
    gimmal("queue", "produce", key, "a", "--shards", "6")
    wait_until(
        lambda: spread(key) == (6, len({gimmal_cluster.leader_of_queue(key, shard) for shard in range(6)})),
        "the leaders of all shards are counted",
    )


def test_a_look_at_a_queue_creates_nothing(gimmal: Shell, key: str) -> None:
    for words in (["consume", "--keep"], ["consume"], ["stats"], ["groups"], ["cancel", "0-1"]):
        status, _, error = gimmal("queue", words[0], key, *words[1:])
        assert (status, error.partition(":")[0]) == (1, "QueueNotFound"), words
    assert gimmal("queue", "produce", key, "a")[0] == 0
    assert gimmal("queue", "consume", key, "--group", "typo")[2].startswith("GroupNotFound")
    assert gimmal("queue", "groups", key) == (0, "default\n", "")
    assert gimmal("queue", "consume", key, "--group", "new", "--wait", "0.01")[0] == 1
    assert gimmal("queue", "groups", key) == (0, "default\nnew\n", "")


def test_messages_are_cancelled(gimmal: Shell, key: str) -> None:
    first, second = gimmal("queue", "produce", key, "a", "b")[1].split()
    assert gimmal("queue", "cancel", key, first) == (0, "1\n", "")
    assert gimmal.json("queue", "cancel", key, first, second) == (1, {"queue": key, "cancelled": 1})


def test_a_running_job_shows_its_checkpoint_and_is_cancelled(
    gimmal: Shell, gimmal_cluster: LocalCluster, key: str
) -> None:
    app = App(key.replace(":", "-"), f"gimmal://{gimmal_cluster.seeds}")

    @app.job
    def export(table: str, after: str = "") -> None:
        job = export.queue.name, app.message.id
        app.checkpoint(after="\x1b[2J\n")
        assert gimmal("queue", "get", *job) == (0, 'running  1\ncheckpoint  {"after": "\\u001b[2J\\n"}\n', "")
        assert gimmal.json("queue", "get", *job)[1]["checkpoint"] == {"after": "\x1b[2J\n"}
        assert gimmal("queue", "cancel", *job) == (1, "0\n", "")
        assert gimmal("queue", "cancel", "--running", *job) == (0, "1\n", "")

    with app.db:
        job_id = export.enqueue("orders")
        app.drain()
        assert export.status(job_id).state == "cancelled"


def test_queues_as_json(gimmal: Shell, key: str) -> None:
    status, produced = gimmal.json("queue", "produce", key, "7", "--shards", "2", "--dedup-id", "once")
    assert (status, produced["queue"], len(produced["ids"])) == (0, key, 1)
    assert gimmal.json("queue", "produce", key, "8", "--dedup-id", "once") == (0, produced)
    status, found = gimmal.json("queue", "consume", key, "--consumer", "me")
    (message,) = found["messages"]
    assert (status, message["id"], message["payload"], message["attempts"]) == (0, produced["ids"][0], 7, 1)
    assert gimmal.json("queue", "consume", key) == (1, {"queue": key, "messages": []})
    status, stats = gimmal.json("queue", "stats", key)
    assert (status, stats["completed"], stats["group"], stats["oldest_age"]) == (0, 1, "default", 0)
    assert gimmal.json("queue", "groups", key) == (0, {"queue": key, "groups": ["default"]})


def test_dead_letters_are_shown_redriven_and_purged(gimmal: Shell, gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect() as db:
        queue = db.queue(key)
        queue.produce_many(["a", "b"])
        for message in queue.consume_many(2):
            queue.nack(message, requeue=False, reason="no good")
    status, output, _ = gimmal("queue", "dead-letters", key)
    assert status == 0
    assert [line.split(maxsplit=1)[1] for line in output.splitlines()] == [
        "attempts  reason    error      payload",
        "1         rejected  'no good'  \"a\"",
        "1         rejected  'no good'  \"b\"",
    ]
    (letter,) = gimmal.json("queue", "dead-letters", key, "--limit", "1")[1]["dead_letters"]
    assert (letter["payload"], letter["error"], len(letter["history"])) == ("a", "no good", 1)
    assert gimmal("queue", "redrive", key, "--limit", "1") == (0, "1\n", "")
    assert gimmal("queue", "purge-dead-letters", key) == (0, "1\n", "")
    assert gimmal("queue", "purge", key) == (0, "1\n", ""), "the one that was redriven"
    assert gimmal.json("queue", "redrive", key) == (0, {"queue": key, "redriven": 0})
    assert gimmal.json("queue", "purge", key) == (0, {"queue": key, "purged": 0})
    status, error = gimmal.json("queue", "stats", key, "--group", "nobody")
    assert (status, error["error"]) == (1, "GroupNotFound")
    status, error = gimmal.json("queue", "stats", f"{key}?")
    assert (status, error["error"]) == (1, "QueueNotFound")


def test_a_tenant_is_listed_paused_and_purged(gimmal: Shell, key: str) -> None:
    gimmal("queue", "produce", key, "a1", "a2", "--tenant", "a")
    gimmal("queue", "produce", key, "b1", "--tenant", "b")
    assert gimmal("queue", "pause", key, "--tenant", "a", "--seconds", "3600") == (0, "", "")
    _, paused, other = (line.split() for line in gimmal("queue", "tenants", key)[1].splitlines())
    assert (paused[:2], paused[2].endswith("+00:00"), other) == (['"a"', "2"], True, ['"b"', "1", "-"])
    assert [one["tenant"] for one in gimmal.json("queue", "consume", key, "-n", "9")[1]["messages"]] == ["b"]
    assert gimmal("queue", "resume", key, "--tenant", "a") == (0, "", "")
    assert gimmal.json("queue", "tenants", key)[1]["tenants"] == [{"tenant": "a", "backlog": 2, "paused_until": None}]
    assert [gimmal("queue", action, key, "--tenant", "")[0] for action in ("pause", "resume", "purge")] == [2, 2, 2]
    assert [gimmal("queue", "purge", key, "--tenant", tenant)[1] for tenant in "ba"] == ["0\n", "2\n"]


def test_peek_shows_messages_and_leaves_them(gimmal: Shell, key: str) -> None:
    later = gimmal("queue", "produce", key, "later", "--delay", "600")[1].strip()
    now = gimmal("queue", "produce", key, "now")[1].strip()
    assert [line.split() for line in gimmal("queue", "peek", key)[1].splitlines()] == [
        ["id", "status", "attempts", "error", "payload"],
        [now, "waiting", "0", "-", '"now"'],
        [later, "delayed", "0", "-", '"later"'],
    ]
    assert gimmal("queue", "get", key, later) == (0, "delayed  0\n", "")
    assert gimmal("queue", "get", key, "0-1") == (1, "unknown\n", "")
    assert gimmal.json("queue", "get", key, now)[1]["state"] == "waiting"
    (message,) = gimmal.json("queue", "peek", key, "--status", "delayed")[1]["messages"]
    assert (message["id"], message["status"], round(message["due_at"] - message["created_at"])) == (
        later,
        "delayed",
        600,
    )
    assert gimmal("queue", "peek", key, "--status", "lost")[0] == 2
    assert gimmal("queue", "consume", key) == (0, "now\n", "")


def test_a_queue_is_listed_changed_and_deleted(gimmal: Shell, key: str) -> None:
    assert gimmal("queue", "produce", key, "a")[0] == 0
    assert gimmal("queue", "update", key, "--max-attempts", "7") == (0, "", "")
    status, found = gimmal.json("queues")
    (queue,) = [each for each in found["queues"] if each["queue"] == key]
    assert (status, queue["settings"]["max_attempts"], queue["groups"]["default"]["pending"]) == (0, 7, 1)
    assert [key, "default", "1"] in [line.split()[:3] for line in gimmal("queue", "list")[1].splitlines()]
    assert [gimmal("queue", "delete", key)[0] for _ in range(2)] == [0, 1]


def test_a_queue_is_limited_paused_and_resumed(gimmal: Shell, key: str) -> None:
    assert gimmal("queue", "produce", key, "a", "b")[0] == 0
    assert gimmal("queue", "update", key, "--rate", "0.001", "--max-in-flight", "5") == (0, "", "")
    assert gimmal("queue", "pause", key) == (0, "", "")
    assert gimmal.json("queue", "stats", key)[1]["paused"] is True
    assert gimmal("queue", "consume", key)[0] == 1
    assert gimmal.json("queue", "resume", key) == (0, {"queue": key, "resumed": True})
    assert gimmal("queue", "consume", key, "-n", "2") == (0, "a\n", "")


def test_a_schedule_is_added_listed_and_removed(gimmal: Shell, key: str) -> None:
    yearly = "queue", "schedule", key, "yearly", "-1", "--cron", "30 0 1 1 *", "--timezone"
    assert [gimmal.json(*yearly, "Asia/Tokyo")[1]["changed"] for _ in range(2)] == [True, False]
    assert gimmal.json(*yearly, "Asia/Nowhere")[1]["error"] == "InvalidArgument"
    assert gimmal("queue", "schedules", key)[1].endswith("-12-31T15:30:00Z\n")
    assert gimmal("queue", "schedule", key, "often", "tick", "--every", "0.1") == (0, "", "")
    assert gimmal("queue", "consume", key, "--wait", "30") == (0, "tick\n", "")
    assert [gimmal("queue", "unschedule", key, "often")[0] for _ in range(2)] == [0, 1]
    assert [each["name"] for each in gimmal.json("queue", "schedules", key)[1]["schedules"]] == ["yearly"]
    assert gimmal("queue", "delete", key)[0] == 0
