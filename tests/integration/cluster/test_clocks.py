"""Nodes with wrong wall clocks: durations do not depend on the leader, and dates follow most nodes."""

import math
import time
from collections.abc import Callable
from itertools import combinations, count
from pathlib import Path
from typing import NamedTuple

import pytest

from gimmal import Client
from gimmal.admin.requests import ask_status
from gimmal.cli import main
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster
from tests.integration.cluster.test_replicas import has_all_in_sync
from tests.integration.waiting import PATIENCE_S, wait_until

AHEAD_S = 600
DAY_S = 86_400
PARTITIONS = 16
WRONG_CLOCK = """
import sys
import time
from pathlib import Path

names = [argument.removeprefix("--name=") for argument in sys.orig_argv if argument.startswith("--name=")]
real, file = time.time_ns, Path(__file__).with_name("".join(names) + ".ahead")
time.time_ns = lambda: real() + (int(file.read_text()) * 10**9 if file.exists() else 0)
"""

SetClock = Callable[[str, int], None]


@pytest.fixture
def set_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetClock:
    """Return a function that sets the wall clock of a node so many seconds ahead, also while it runs."""
    (tmp_path / "sitecustomize.py").write_text(WRONG_CLOCK, encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    def set_ahead(name: str, ahead_s: int) -> None:
        (tmp_path / "new").write_text(str(ahead_s), encoding="utf-8")
        (tmp_path / "new").replace(tmp_path / f"{name}.ahead")

    return set_ahead


def offset_s(cluster: LocalCluster, name: str) -> float:
    return int(ask_status(cluster.addresses[name], PATIENCE_S)["clock_offset_ms"]) / 1000


@pytest.mark.slow
def test_nodes_that_come_back_ten_minutes_ahead_expire_nothing(set_clock: SetClock) -> None:
    keys = {f"key{number}": number for number in range(200)}
    with LocalCluster(nodes=3, partitions=PARTITIONS) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        db.set_many(keys, ttl=300)
        queue = db.queue("later")
        queue.produce("reminder", delay=300)

        def restart_ahead(name: str) -> None:
            cluster.kill(name)
            set_clock(name, AHEAD_S)
            cluster.restart(name)
            cluster.wait_healthy()
            wait_until(lambda: has_all_in_sync(cluster), f"{name} has its replicas, before the next node fails")

        restart_ahead("n3")
        wait_until(lambda: "ahead of the time of the cluster" in cluster.logs("n3"), "n3 warns")
        assert abs(offset_s(cluster, "n3") - AHEAD_S) < 30
        assert main(["doctor", "--seeds", cluster.seeds]) == 1
        restart_ahead("n2")
        wait_until(lambda: abs(offset_s(cluster, "n1") + AHEAD_S) < 30, "the date follows most clocks")
        cluster.kill("n1")
        wait_until(
            lambda: {row.leader for row in db.cluster().partitions} <= {"n2", "n3"}, "the others lead everything"
        )
        assert db.get_many(keys) == keys
        assert all(200 < db.ttl(key) <= 303 for key in keys)
        assert queue.consume("me", timeout=0) is None


class Due(NamedTuple):
    """When a key expires at the earliest and at the latest, by the monotonic clock of the test."""

    first_s: float
    last_s: float


class DueKeys:
    """Keys that fall due all the time, and by how much a read has found one missing too early, or present too late."""

    def __init__(self) -> None:
        self.early_s = self.late_s = 0.0
        self.due: dict[str, Due] = {}

    def add(self, db: Client) -> None:
        for ttl_s in [*(number / 4 for number in range(1, 60)), DAY_S]:
            key, began_at_s = f"due{len(self.due)}", time.monotonic()
            db.set(key, 1, ttl=ttl_s)
            self.due[key] = Due(began_at_s + ttl_s, time.monotonic() + ttl_s)

    def read(self, db: Client, seconds: float) -> None:
        ends_at_s = time.monotonic() + seconds
        while (began_at_s := time.monotonic()) < ends_at_s:
            present = db.get_many(self.due)
            ended_at_s = time.monotonic()
            for key, due in self.due.items():
                if key in present:
                    self.late_s = max(self.late_s, began_at_s - due.last_s)
                else:
                    self.early_s = max(self.early_s, due.first_s - ended_at_s)
            time.sleep(0.02)


def commit_between_all_leaders(db: Client) -> int:
    """Commit a transaction for each pair of leaders, in both roles. Return the number of pairs."""
    keys = {partition_of(key_slot(b"pair%d" % number), PARTITIONS): f"pair{number}" for number in range(200)}
    leaders = [row.leader for row in db.cluster().partitions]
    pairs = {(leaders[low], leaders[high]): (low, high) for low, high in combinations(range(PARTITIONS), 2)}
    for partitions in pairs.values():
        db.transact(lambda tx, partitions=partitions: [tx.incr(keys[one]) for one in partitions])  # type: ignore[misc]
    return len(pairs)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_restarts_of_all_nodes_with_one_wrong_clock_keep_each_time_to_live(
    set_clock: SetClock, report: Callable[[str], None], *, full: bool
) -> None:
    restarts_min, led_min = (20, 5) if full else (2, 0)
    keys, led, pairs = DueKeys(), 0, 0
    with LocalCluster(nodes=3, partitions=PARTITIONS, data_dir=True) as cluster:
        for restarts in count(1):
            with cluster.connect(timeout=PATIENCE_S) as db:
                keys.add(db)
            cluster.kill(*cluster.names)
            wrong = cluster.names[restarts % 3]
            elections = cluster.logs(wrong).count("elected as leader")
            for name in cluster.names:
                set_clock(name, 2 * DAY_S * (1 if restarts % 2 else -1) if name == wrong else 0)
                cluster.start(name)
            cluster.wait_healthy()
            led += cluster.logs(wrong).count("elected as leader") > elections
            with cluster.connect(timeout=PATIENCE_S) as db:
                keys.read(db, 3.0 if full else 0.3)
                pairs += commit_between_all_leaders(db)
            if restarts >= restarts_min and led >= led_min:
                break
    report(
        f"{restarts} restarts, {led} led by the wrong clock; {len(keys.due)} keys, at most {keys.early_s:.3f} s early "
        f"and {keys.late_s:.3f} s late; {pairs} pairs of leaders have committed"
    )
    assert keys.early_s <= (0.05 if full else PATIENCE_S), "the time has crossed a network, and has milliseconds"
    assert keys.late_s <= (2.0 if full else math.inf)


@pytest.mark.slow
def test_dates_follow_a_corrected_clock_and_backups_keep_the_durations(set_clock: SetClock, tmp_path: Path) -> None:
    set_clock("n1", -2 * DAY_S)
    running, stopped = str(tmp_path / "running"), str(tmp_path / "stopped")
    with LocalCluster(nodes=1, partitions=4, data_dir=tmp_path / "data") as cluster, cluster.connect() as db:
        queue = db.queue("events", retention=DAY_S)
        db.set("token", 1, ttl=DAY_S)
        db.sadd("members", "Ada", ttl=DAY_S)
        queue.produce("later", delay=DAY_S, dedup_id="once")
        set_clock("n1", 0)
        wait_until(lambda: abs(offset_s(cluster, "n1")) < PATIENCE_S, "the date is corrected")
        queue.produce("now", expires=DAY_S)
        db.queue("reports").schedule("yearly", None, cron="0 0 1 7 *")
        planned = db.queue("reports").schedules()
        check_durations_and_dates(db)
        assert main(["backup", running, "--seeds", cluster.seeds]) == 0
        cluster.stop("n1")
    assert main(["backup", stopped, "--from-data-dir", str(tmp_path / "data" / "n1")]) == 0
    with LocalCluster(nodes=1, partitions=4) as cluster:
        for backup in (running, stopped):
            assert main(["restore", backup, "--replace", "--seeds", cluster.seeds]) == 0
            with cluster.connect() as db:
                check_durations_and_dates(db)
                assert db.queue("reports").schedules() == planned


def check_durations_and_dates(db: Client) -> None:
    queue = db.queue("events")
    assert all(DAY_S - 600 < db.ttl(key) <= DAY_S + 1 for key in ("token", "members"))
    _, recent = queue.read()
    assert abs(recent.created_at - time.time()) < 600
    queue.delete_group("audit")
    queue.create_group("audit", since=time.time() - 3_600)
    queue.create_group("all", since=0)
    assert "now" in [message.payload for message in queue.consume_many(10, group="audit", timeout=0)]
    assert [message.payload for message in queue.consume_many(10, group="all", timeout=0)] == ["now"]
    queue.delete_group("all")
