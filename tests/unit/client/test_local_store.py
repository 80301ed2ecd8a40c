"""The URL, the locks and the errors of a local store, without a node."""

import asyncio
import os
import re
import shutil
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import gimmal
from gimmal.cli import main
from gimmal.client.local.directory import NodeLock, NodeRecord, StoreDirectory, UserLock
from gimmal.client.local.store import LocalStore
from gimmal.client.options import directory_in, url_of
from gimmal.launcher.store_config import prepare


@pytest.mark.parametrize("name", ["state", "a b?c=d#e%41,f;g", os.fsdecode(b"\xff")])
def test_a_url_names_any_directory(name: str) -> None:
    assert directory_in(f"{url_of(name)}?timeout=2") == Path.cwd() / name


@pytest.mark.parametrize("seeds", ["gimmal:///", "gimmal:///?timeout=2", "gimmal:///a%00", ["gimmal:///a", "b:7700"]])
def test_a_url_without_one_directory_is_refused(seeds: str | list[str]) -> None:
    with pytest.raises(gimmal.InvalidArgument):
        gimmal.connect(seeds)


def test_invalid_arguments_create_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for directory, timeout in (("", 1), ("gimmal://a:7700", 1), ("state", -1)):
        with pytest.raises(gimmal.InvalidArgument):
            gimmal.open(directory, timeout=timeout)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("name", "reason"), [("file", "it is not a directory"), ("file/state", "Not a directory")])
def test_a_directory_that_cannot_be_written_is_a_config_error(tmp_path: Path, name: str, reason: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(gimmal.ConfigError, match=f"cannot open the store {tmp_path / name}: {reason}"):
        gimmal.open(tmp_path / name)


def test_users_see_only_the_record_of_the_node_that_has_the_lock(tmp_path: Path) -> None:
    directory = StoreDirectory(tmp_path)
    first, second = NodeLock(directory), NodeLock(directory)
    assert first.try_acquire()
    first.write(record := NodeRecord(7, address="127.0.0.1:7700", key_file="long" * 1_000))
    assert not second.try_acquire()
    assert directory.find_node() == record
    os.close(first._descriptor)  # the process ends
    assert directory.find_node() is None
    assert second.try_acquire()
    assert directory.find_node() == NodeRecord()
    os.close(second._descriptor)


def test_a_user_does_not_close_a_descriptor_that_has_become_another_file(tmp_path: Path) -> None:
    directory = StoreDirectory(tmp_path)
    lock = UserLock(directory)
    assert lock.try_acquire()
    assert directory.has_users()
    with (tmp_path / "other").open("w") as other:
        os.dup2(other.fileno(), lock._descriptor)
    assert not directory.has_users()
    lock.release()
    os.close(lock._descriptor)


def joined(directory: StoreDirectory) -> tuple[UserLock, bytes]:
    """Return the lock of a new user, and the id of its client."""
    lock = UserLock(directory)
    assert lock.try_acquire()
    return lock, lock.openings.client_id(os.urandom(16))


def test_a_node_knows_the_clients_that_have_ended_before_the_store_was_closed(tmp_path: Path) -> None:
    directory = StoreDirectory(tmp_path)
    node = NodeLock(directory)
    first, first_id = joined(directory)
    second, second_id = joined(directory)
    first.release()
    assert second.try_acquire()
    third, third_id = joined(directory)
    ids = [first_id, second_id, third_id]
    assert not any(map(node.read_openings().has_ended, ids)), "the store was not closed"
    assert [node.claim_opening(node.read_openings()) for _ in range(2)] == [True, False]
    second.release()
    third.release()
    last, last_id = joined(directory)
    openings = node.read_openings()
    assert all(map(openings.has_ended, ids))
    assert not any(map(openings.has_ended, [last_id, os.urandom(16), bytes(16)]))
    assert node.claim_opening(openings)
    last.release()
    os.close(node._descriptor)


@pytest.mark.slow
def test_a_node_knows_the_last_consumers_that_have_ended_in_order(tmp_path: Path) -> None:
    directory = StoreDirectory(tmp_path)
    node = NodeLock(directory)
    ids = [os.urandom(16) for _ in range(4_097)]
    first, _ = joined(directory)
    for client in ids:
        directory.record_close(client)
    first.release()
    second, client = joined(directory)
    assert node.claim_opening(node.read_openings())
    assert directory.users_lock.stat().st_size == 18 + 16 * 4_096
    directory.record_close(client)
    assert node.read_closed() == b"".join(ids[1:])
    second.release()
    os.close(node._descriptor)


@pytest.mark.parametrize("content", [b"", b"short", bytes(18), b"\xff" * 18, bytes(5) + b"\1" + b"\xff" * 6])
def test_a_damaged_count_of_openings_begins_anew(tmp_path: Path, content: bytes) -> None:
    directory = StoreDirectory(tmp_path)
    directory.users_lock.write_bytes(content)
    first, client = joined(directory)
    first.release()
    second, _ = joined(directory)
    assert second.openings.has_ended(client)
    second.release()


def test_a_user_waits_while_the_node_loads_and_not_while_it_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr("gimmal.client.local.store.time", SimpleNamespace(monotonic=lambda: now[0]))
    node, steps = NodeLock(StoreDirectory(tmp_path)), LocalStore(tmp_path).opening()
    assert node.try_acquire()
    for percent in range(5):
        node.write(NodeRecord(7, loaded_percent=percent))
        now[0] += 50
        next(steps)
    now[0] += 61
    with pytest.raises(gimmal.NoRoute, match=r"its node \(process 7\) has made no progress in 60 s"):
        next(steps)
    assert not StoreDirectory(tmp_path).has_users()
    os.close(node._descriptor)


def test_the_store_of_another_account_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "users.lock").touch()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(gimmal.ConfigError, match=rf"belongs to another account \(user id {os.getuid()}\)"):
        gimmal.open(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["users.lock"]


def test_a_moved_store_keeps_its_ports_and_a_copy_gets_others(tmp_path: Path) -> None:
    first, moved, copy = (StoreDirectory(tmp_path / name) for name in ("first", "moved", "copy"))
    first.path.mkdir()
    address = prepare(first).client
    first.path.rename(moved.path)
    shutil.copytree(moved.path, copy.path)
    assert prepare(moved).client == address
    assert prepare(copy).client == prepare(copy).client != address


@pytest.mark.parametrize("words", ["backup file --seeds", "export --seeds", "health --node"])
def test_a_wrong_path_is_not_taken_for_an_empty_store(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main([*words.split(), url_of("typo")]) == 2
    assert "cannot find a store" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def unreachable(tmp_path: Path) -> Iterator[Path]:
    """A store whose node has its lock, and an address that refuses connections."""
    (path := tmp_path / "state").mkdir()
    node = NodeLock(StoreDirectory(path))
    assert node.try_acquire()
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        node.write(NodeRecord(7, is_permanent=True, address=f"127.0.0.1:{taken.getsockname()[1]}"))
        yield path
    os.close(node._descriptor)


def test_open_says_that_a_node_runs_in_another_network(unreachable: Path) -> None:
    async def open_async() -> None:
        await gimmal.open_async(unreachable, timeout=0.1)

    for attempt in (lambda: gimmal.open(unreachable, timeout=0.1), lambda: asyncio.run(open_async())):
        with pytest.raises(gimmal.NoRoute, match=r"its node runs \(process 7\).*share their network"):
            attempt()


@pytest.mark.parametrize(
    ("content", "warned"),
    [
        (f"7 {gimmal.__version__}", []),
        ("7 9.9.9", ["9.9.9"]),
        (None, []),
        ("6 9.9.9", []),  # left by the node before
        ("", []),  # the disk was full
    ],
)
def test_open_warns_of_a_node_with_another_version(
    unreachable: Path, content: str | None, warned: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    if content is not None:
        (unreachable / "node.version").write_text(content)
    store = LocalStore(unreachable)
    store.open()
    store.release()
    assert re.findall(r"runs gimmal (\S+),", caplog.text) == warned


def test_a_moved_store_is_lost_when_its_node_has_ended(unreachable: Path) -> None:
    store, lost = LocalStore(unreachable), threading.Event()
    store.open()
    store.on_lost = lambda why: lost.set()
    unreachable.rename(unreachable.with_name("moved"))
    assert lost.wait(60)
    with pytest.raises(gimmal.ClientClosed, match="was moved while it was open"):
        store.open()
    assert not unreachable.exists()
