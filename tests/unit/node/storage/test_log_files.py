"""The files of a node's log."""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gimmal.node.storage.files import DiskFull, LogError, LogFiles
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.replication.disk_stream import DiskWrite
from tests.harness.cluster.stored_node import restore_log
from tests.harness.systems import DATA_SYNC, syncs_through_os


@pytest.fixture(autouse=True)
def _replaceable_syncs() -> Iterator[None]:
    with syncs_through_os():
        yield


def test_segments_are_created_appended_to_read_and_deleted(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    assert files.segments() == []
    files.create(1, b"one")
    files.append(b"two")
    files.create(12, b"three")
    files.sync()
    files.append(b"four")
    files.close()
    again = LogFiles(tmp_path)
    (again.directory / "notes.txt").write_text("of somebody else")
    assert again.segments() == [1, 12]
    assert [again.read(1), again.read(12), again.read(12, 2)] == [b"onetwo", b"threefour", b"th"]
    assert stat.S_IMODE((again.directory / f"{12:020}").stat().st_mode) == 0o600
    assert again.size_bytes() == len(b"onetwothreefour")
    again.delete([1])
    assert again.segments() == [12]


def test_a_segment_is_never_replaced(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    files.create(1, b"one")
    with pytest.raises(LogError, match="File exists"):
        files.create(1, b"two")
    assert LogFiles(tmp_path).read(1) == b"one"


def test_all_data_is_synced_except_what_was_appended_last(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = list[tuple[bool, int]]()

    def sync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        synced.append((stat.S_ISDIR(status.st_mode), status.st_size if stat.S_ISREG(status.st_mode) else 0))

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, DATA_SYNC, sync)
    files = LogFiles(tmp_path)
    files.create(1, b"one")
    assert synced == [(True, 0), (False, 3), (True, 0)]
    del synced[:]
    files.append(b"two")
    assert synced == []
    files.sync()
    assert synced == [(False, 6)]
    files.append(b"three")
    files.create(4, b"four")
    assert synced[1:] == [(False, 11), (False, 4), (True, 0)]
    files.append(b"five")
    files.close()
    assert synced[4:] == [(False, 8)]


def fail(*_: Any) -> int:
    raise OSError(errno.EIO, "Input/output error")


def test_an_error_of_the_disk_names_the_folder_and_what_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = LogFiles(tmp_path)
    files.create(1, b"one")
    monkeypatch.setattr(os, "write", fail)
    with pytest.raises(LogError, match=f"stored replicas in {files.directory}: Input/output error.*Check"):
        files.append(b"two")
    monkeypatch.undo()
    for call in (files.sync, partial(files.append, b"three"), partial(files.create, 2, b"three")):
        with pytest.raises(LogError, match="after an error"):
            call()  # a second sync could succeed without the data
    monkeypatch.setattr(os, DATA_SYNC, fail)
    files.close()


def test_the_next_process_finds_an_error_of_the_disk_until_it_has_written_all_data_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = LogFiles(tmp_path)
    files.create(1, b"one")
    assert not files.has_failed()
    monkeypatch.setattr(os, DATA_SYNC, fail)
    with pytest.raises(LogError):
        files.sync()
    monkeypatch.undo()
    log = restore_log(LogFiles(tmp_path), b"")
    assert log.has_failed
    assert WriteAheadLog(LogFiles(tmp_path), b"").has_failed  # its journal may not say it yet
    log.append(bytes(16), DiskWrite(1, [b"frame"]))
    log.close()
    assert not files.has_failed()


def test_a_full_disk_leaves_the_log_as_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = LogFiles(tmp_path)
    files.create(1, b"one")
    free_bytes, write = 0, os.write

    def fill(descriptor: int, data: memoryview) -> int:
        nonlocal free_bytes
        if not free_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        written = write(descriptor, data[:free_bytes])
        free_bytes -= written
        return written

    synced_bytes = list[int]()
    monkeypatch.setattr(os, DATA_SYNC, lambda descriptor: synced_bytes.append(os.fstat(descriptor).st_size))
    monkeypatch.setattr(os, "write", fill)
    for call in (partial(files.append, b"two"), partial(files.create, 2, b"two")):
        free_bytes = 2
        with pytest.raises(DiskFull, match="No space left on device"):
            call()
        assert (files.segments(), files.read(1), synced_bytes.pop()) == ([1], b"one", 3)
    free_bytes = 9
    files.create(2, b"two")
    files.append(b"three")
    assert files.read(2) == b"twothree"


def flip_a_frame(segment: bytes) -> bytes:
    return segment.replace(b"first", b"frost")


def zero_all(segment: bytes) -> bytes:
    return bytes(len(segment))


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize("damage", [flip_a_frame, zero_all])
def test_a_segment_that_cannot_be_read_is_set_aside(
    tmp_path: Path,
    damage: Callable[[bytes], bytes],
    has_links: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "no links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    log = restore_log(LogFiles(tmp_path), b"")
    log.append(bytes(16), DiskWrite(1, [b"first"]))
    log.close()
    (path,) = LogFiles(tmp_path).paths().values()
    content = damage(path.read_bytes())
    path.write_bytes(content)
    log = restore_log(LogFiles(tmp_path), bytes(16))
    log.append(bytes(16), DiskWrite(1, []))
    log.close()
    assert not path.exists()
    assert (tmp_path / "unreadable-1" / path.name).read_bytes() == content
    assert str(tmp_path / "unreadable-1") in caplog.text
    restore_log(LogFiles(tmp_path), bytes(16)).close()
    assert not (tmp_path / "unreadable-2").exists()
