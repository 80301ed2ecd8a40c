"""No client sees a real cluster while it is being restored."""

import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

import gimmal
from gimmal import cli
from gimmal.admin.init import init_cluster
from gimmal.admin.requests import ask_status, send_admin_command
from gimmal.backup import restore
from gimmal.backup.closing import as_restore
from gimmal.backup.restore import RestoreIncomplete, abort_restore, restore_backup
from gimmal.backup.writing import back_up
from gimmal.cluster.meta.restore_commands import END_RESTORE
from gimmal.testing import LocalCluster
from tests.integration.node.test_node_process import free_addresses, node
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

KEYS = {f"customer:{number}": number for number in range(5_000)}
REASON = "a backup is being restored"


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup with 1,000 invoices."""
    path = tmp_path_factory.mktemp("backup") / "night.gimmal"
    with LocalCluster(1, partitions=4) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        db.set_many(KEYS | {"invoice": 1_000})
        db.queue("jobs").produce("of the backup")
        db.queue("ticks").schedule("tick", None, every=1)
        back_up(db, path, PATIENCE_S)
    return path


@contextmanager
def counting(db: gimmal.Client) -> Iterator[list[int]]:
    """Take invoice numbers in a thread, until one is that of a restored counter."""
    numbers: list[int] = []
    is_over = threading.Event()

    def count() -> None:
        while not is_over.wait(0.002):
            with suppress(gimmal.GimmalError):
                numbers.append(db.incr("invoice", timeout=1))

    thread = threading.Thread(target=count)
    thread.start()
    try:
        yield numbers
        wait_until(lambda: numbers and 1_000 < numbers[-1] < 10**6, "the application continues")
    finally:
        is_over.set()
        thread.join()


@contextmanager
def after_the_load(action: Callable[[], object]) -> Iterator[None]:
    """Run an action once, when a restore has loaded its backup and has not opened the cluster yet."""
    load = restore._load
    with pytest.MonkeyPatch.context() as patch:

        def load_and_act(*arguments: Any, **options: Any) -> restore.Loaded:
            patch.undo()
            loaded = load(*arguments, **options)
            action()
            return loaded

        patch.setattr(restore, "_load", load_and_act)
        yield


def interrupt() -> None:
    raise KeyboardInterrupt


def restore_halfway(db: gimmal.Client, file: Path) -> None:
    with after_the_load(interrupt), pytest.raises(KeyboardInterrupt):
        restore_backup(db, file, PATIENCE_S, replace=True)


def assert_kept_out(call: Callable[..., object], *arguments: object) -> None:
    def is_refused() -> bool:  # a loaded machine may not reply within the short timeout
        with pytest.raises((gimmal.Unavailable, gimmal.OperationTimeout)) as raised:
            call(*arguments, timeout=0.3)
        return REASON in str(raised.value)

    wait_until(is_refused, "the error has the reason")


def test_a_running_application_repeats_no_number_after_the_loss_of_all_data(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (seed,), shell = free_addresses(1), Shell(capsys)
    flags = f"--client={seed}", f"--data-dir={tmp_path / 'data'}"
    with ExitStack() as stack:
        with node(tmp_path, *flags):
            init_cluster(lambda: [seed], PATIENCE_S)
            db = stack.enter_context(gimmal.connect(seed, timeout=PATIENCE_S))
        shutil.rmtree(tmp_path / "data")
        stack.enter_context(node(tmp_path, *flags))
        (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
        with counting(db) as numbers:
            assert shell("restore", str(tmp_path / "cut"), "--seeds", seed)[0] == 1
            assert not ask_status(seed, PATIENCE_S)["cluster"], "a damaged backup creates no cluster"
            status, output, _ = shell("restore", str(file), "--seeds", seed)
            assert (status, output.startswith("created cluster")) == (0, True)
        assert numbers[0] == 1_001
        assert db.get_many(KEYS) == KEYS


def test_running_clients_go_from_the_old_data_straight_to_the_backup(file: Path) -> None:
    handled = SimpleQueue[str]()
    with LocalCluster(3, partitions=8) as cluster, cluster.connect() as db, cluster.connect() as operator:
        db.set("invoice", 10**6)
        db.queue("jobs").start_consumer(handled.put)
        with counting(db) as numbers:
            wait_until(lambda: numbers, "the application counts")
            assert restore_backup(operator, file, PATIENCE_S, replace=True).skipped_keys == 0
        assert min(numbers) == 1_001
        assert len(set(numbers)) == len(numbers)
        assert handled.get(timeout=PATIENCE_S) == "of the backup"


def test_an_interrupted_restore_outlasts_all_nodes_and_is_repeated_through_a_failover(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell(capsys)
    with LocalCluster(3, partitions=8, data_dir=True) as cluster, cluster.connect() as db:
        restore_halfway(db, file)
        cluster.kill(*cluster.names)
        for name in cluster.names:
            cluster.start(name)
        cluster.wait_healthy()
        assert_kept_out(db.get, "invoice")
        assert_kept_out(db.incr, "invoice")
        assert_kept_out(db.publish, "news", "item")
        assert_kept_out(db.queue("jobs").produce, "job")
        for command in ("status", "doctor"):
            status, output, _ = shell(command, "--seeds", cluster.seeds)
            assert (status, REASON in output) == (1, True)
        with after_the_load(lambda: cluster.kill(cluster.leader_of("invoice"))):
            assert shell("restore", str(file), "--seeds", cluster.seeds)[0] == 0
        assert db.get_many([*KEYS, "invoice"], timeout=PATIENCE_S) == KEYS | {"invoice": 1_000}


def test_a_local_store_shares_nothing_and_fires_no_schedule_until_the_restore_is_given_up(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shell, url = Shell(capsys), f"gimmal://{tmp_path}/store"
    with gimmal.open(tmp_path / "store") as db, gimmal.open(tmp_path / "store") as operator:
        db.set("invoice", 7)
        assert [db.get("invoice") for _ in range(300)] == [7] * 300

        def check_and_interrupt() -> None:
            assert operator.get("invoice") == 1_000
            before = operator.queue("ticks").schedules()
            for _ in range(5):  # this takes longer than the interval of the schedule
                assert_kept_out(db.get, "invoice")
            assert operator.queue("ticks").schedules() == before
            interrupt()

        with after_the_load(check_and_interrupt), pytest.raises(KeyboardInterrupt):
            restore_backup(operator, file, PATIENCE_S, replace=True)
        assert [shell.json("restore", "--abort", "--seeds", url)[1]["aborted"] for _ in range(2)] == [True, False]
        assert db.get("invoice") == 1_000
        assert db.queue("ticks").consume(timeout=PATIENCE_S) is not None


def test_of_two_restores_the_later_one_wins(file: Path) -> None:
    with LocalCluster(1, partitions=4) as cluster, cluster.connect() as first, cluster.connect() as second:
        with after_the_load(lambda: restore_halfway(second, file)), pytest.raises(RestoreIncomplete, match="another"):
            restore_backup(first, file, PATIENCE_S)
        assert_kept_out(first.get, "invoice")
        assert abort_restore(first, PATIENCE_S)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_restore_says_whether_clients_are_kept_out(
    file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    def send(*_: object) -> None:
        assert signal.getsignal(number) is not signal.SIG_DFL
        if signal.getsignal(number) is signal.SIG_IGN:  # as SIGINT is in a background job
            interrupt()
        signal.raise_signal(number)

    def last_words() -> str:
        try:
            status = cli.main(["restore", str(file), "--seeds", cluster.seeds])
        except SystemExit as ending:
            status = ending.code
        assert status == 128 + number
        return capsys.readouterr().err.splitlines()[-1]

    with LocalCluster(1, partitions=4) as cluster, monkeypatch.context() as patch:
        patch.setattr(restore, "close_cluster", send)
        assert last_words().endswith("No restore keeps clients out")
        patch.undo()
        with after_the_load(send):
            assert last_words().endswith("gimmal restore --abort")


def test_the_error_of_a_restore_ends_with_the_state_of_the_cluster(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def error_of(path: Path, *options: str) -> tuple[str, str]:
        status, result = Shell(capsys).json("restore", str(path), "--replace", "--seeds", cluster.seeds, *options)
        assert status == 1
        return result["error"], result["message"].rpartition(". ")[2]

    (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
    with LocalCluster(1, partitions=4) as cluster, cluster.connect() as other:
        with after_the_load(lambda: restore_backup(other, file, PATIENCE_S)):
            assert error_of(file) == ("RestoreIncomplete", "No restore keeps clients out")
        restore_halfway(other, file)
        name, words = error_of(tmp_path / "cut")
        assert (name, words.endswith("gimmal restore --abort")) == ("BackupError", True)
        cluster.kill("n1")
        assert "has not told" in error_of(tmp_path / "cut", "--timeout=0.2")[1]


def test_a_write_just_before_the_restore_is_kept_and_clients_are_let_in_again(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    close = restore.close_cluster
    with LocalCluster(1, partitions=4) as cluster, cluster.connect() as db:
        monkeypatch.setattr(restore, "close_cluster", lambda *arguments: db.set("late", 1) and close(*arguments))
        with pytest.raises(gimmal.CommandError, match="not empty"):
            restore_backup(db, file, PATIENCE_S)
        assert list(db.scan()) == ["late"]


@pytest.mark.parametrize("refuses_a_write", [False, True])
def test_a_restore_fails_if_a_partition_starts_empty_meanwhile(file: Path, refuses_a_write: bool) -> None:
    with LocalCluster(3, partitions=8, replicas=1) as cluster, cluster.connect(timeout=PATIENCE_S) as db:

        def lose_a_node() -> None:
            cluster.kill("n2")
            cluster.start("n2")
            if refuses_a_write:  # as if the old process had got it, and the new one had not known its session
                db.get_many(KEYS)
                raise gimmal.Unavailable("the write session does not exist")

        with after_the_load(lose_a_node), pytest.raises(RestoreIncomplete, match="has lost its replicas"):
            restore_backup(db, file, PATIENCE_S)
        assert_kept_out(db.get, "invoice")


def test_only_an_administrator_acts_as_a_restore(file: Path) -> None:
    with LocalCluster(1, partitions=4, auth=True) as cluster, cluster.connect() as operator:
        key_file = cluster.new_key_file("shop", read=["*"], write=["*"])
        restore_halfway(operator, file)
        number = int(ask_status(cluster.seeds, PATIENCE_S, key_file)["restore_number"])
        with cluster.connect(key_file=key_file) as db, as_restore(db, number):
            assert_kept_out(db.get, "invoice")
        with pytest.raises(gimmal.PermissionDenied):
            send_admin_command(cluster.seeds, (END_RESTORE, number), PATIENCE_S, key_file)
        with as_restore(operator, number):
            assert operator.get("invoice") == 1_000


def test_the_directories_of_an_unfinished_restore_give_no_complete_backup(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with LocalCluster(1, partitions=4, data_dir=tmp_path / "data") as cluster, cluster.connect() as db:
        restore_halfway(db, file)
        cluster.stop("n1")
    status, output, _ = Shell(capsys)("backup", str(tmp_path / "new"), "--from-data-dir", str(tmp_path / "data/n1"))
    assert (status, "restore was unfinished" in output) == (3, True)


@pytest.mark.parametrize("words", [[], ["file", "--abort"], ["--abort", "--replace"]])
def test_a_file_or_abort_is_needed(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    status, _, errors = Shell(capsys)("restore", *words, "--seeds", "127.0.0.1:1")
    assert (status, "expected FILE" in errors) == (2, True)
