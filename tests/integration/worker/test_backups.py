"""A backup has whole transactions, and the jobs that wait for it lose no attempt."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import gimmal
from gimmal.admin.backup import BackupWriter
from gimmal.admin.backup_consistency import Pause
from gimmal.cli import main
from gimmal.store import backups
from gimmal.testing import LocalCluster
from gimmal.version import FEATURE_LEVEL
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.slow

PARTITIONS = 4
KEYS = [f"count:{number}" for number in range(8)]  # in several partitions
app = gimmal.App("paused")


@app.job(transaction=True, max_attempts=1, time_limit=3)
def write(tx: gimmal.Transaction) -> None:
    for key in KEYS:
        tx.incr(key)


@app.job(transaction=True, max_attempts=1, time_limit=3)
async def read(tx: gimmal.AsyncTransaction) -> None:
    for key in KEYS:
        tx.set(key, (await tx.get(key) or 0) + 1)


@app.job(max_attempts=1)
def own_transaction() -> None:
    write()


@pytest.fixture(scope="module")
def seeds() -> Iterator[str]:
    with LocalCluster(1, partitions=PARTITIONS) as cluster:
        app.url = f"gimmal://{cluster.seeds}?timeout=30"
        with app.db:
            yield cluster.seeds


@pytest.fixture
def _below_level_5(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "LEVEL", FEATURE_LEVEL + 1)


def before_each_chunk(action: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> None:
    add = BackupWriter.add

    def act_and_add(*arguments: Any) -> None:
        action()
        add(*arguments)

    monkeypatch.setattr(BackupWriter, "add", act_and_add)


@pytest.mark.usefixtures("_below_level_5")
def test_jobs_wait_beyond_their_time_limit_and_the_timeout(
    seeds: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.db.set_many(dict.fromkeys(KEYS, 0))
    ids: dict[gimmal.Job[..., Any], str] = {}

    def enqueue_and_linger() -> None:
        if not ids:
            ids.update({job: job.enqueue() for job in (write, read, own_transaction)})
        time.sleep(6 / PARTITIONS)
        assert app.db.get(KEYS[0]) == 0

    before_each_chunk(enqueue_and_linger, monkeypatch)
    with Worker(tmp_path, f"gimmal://{seeds}?timeout=4", f"{__name__}:app") as worker:
        worker.wait_for("process ready")
        assert main(["backup", str(tmp_path / "file"), "--seeds", seeds]) == 0
        wait_until(
            lambda: all(job.status(job_id).state == "completed" for job, job_id in ids.items()),
            "all are completed",
            2 * PATIENCE_S,
        )
    assert app.db.get_many(KEYS) == dict.fromkeys(KEYS, 3)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_restore_warns_if_a_transaction_may_be_split(
    is_busy: bool, seeds: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if is_busy:
        before_each_chunk(write, monkeypatch)
    file = str(tmp_path / "file")
    assert main(["backup", file, "--seeds", seeds, "--no-consistent" if is_busy else "--consistent"]) == 0
    assert main(["restore", file, "--seeds", seeds, "--replace"]) == 0
    assert ("the backup is not consistent" in caplog.text) == is_busy
    assert "not one instant" not in caplog.text


@pytest.mark.usefixtures("_below_level_5")
def test_a_backup_that_cannot_log_its_pause_names_the_way_out(
    seeds: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(_: Pause) -> None:
        raise gimmal.OutOfDisk("the disk is full")

    monkeypatch.setattr(Pause, "_renew", refuse)
    assert main(["backup", str(tmp_path / "file"), "--seeds", seeds]) == 1
    assert "--no-consistent" in capsys.readouterr().err


@pytest.mark.usefixtures("_below_level_5")
def test_a_backup_below_level_5_does_not_claim_to_be_one_instant(
    seeds: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    assert main(["backup", str(tmp_path / "file"), "--seeds", seeds]) == 0
    assert "not one instant" in capsys.readouterr().out
    assert main(["restore", str(tmp_path / "file"), "--seeds", seeds, "--replace"]) == 0
    assert "not one instant" in caplog.text
