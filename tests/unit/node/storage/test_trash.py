"""The segments that a rewrite has replaced leave the log at once, and the disk step by step."""

import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from gimmal.node.storage import trash
from gimmal.node.storage.files import LogFiles
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import append_frame
from tests.harness.cluster.stored_node import restore_log

CLUSTER = b"c" * 16
SEGMENT_BYTES = 2 * trash.STEP_BYTES + 1


class SlowFileSystem:
    """Frees no space before `finish`. `sizes` are those to which files were shortened."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sizes: list[int] = []
        self._may_free = threading.Event()
        self._truncate = os.truncate
        monkeypatch.setattr(os, "truncate", self._shorten)

    def _shorten(self, path: Path, size_bytes: int) -> None:
        assert threading.current_thread() is not threading.main_thread(), "the log would wait"
        self._may_free.wait()
        self.sizes.append(size_bytes)
        self._truncate(path, size_bytes)

    def finish(self) -> None:
        self._may_free.set()
        for thread in threading.enumerate():
            if thread.name == "trash":
                thread.join()


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowFileSystem]:
    disk = SlowFileSystem(monkeypatch)
    yield disk
    disk.finish()


@pytest.fixture
def files(tmp_path: Path) -> Iterator[LogFiles]:
    files = LogFiles(tmp_path)
    files.create(1, b"old")
    files.create(2, b"new")
    with files.paths()[1].open("r+b") as file:
        file.truncate(SEGMENT_BYTES)
    yield files
    files.close()


def test_the_last_write_of_a_rewrite_does_not_wait_for_the_old_log(tmp_path: Path, disk: SlowFileSystem) -> None:
    files = LogFiles(tmp_path)
    log = restore_log(files, CLUSTER)
    log.append(CLUSTER, DiskWrite(1, [bytes(SEGMENT_BYTES)]))
    log.append(CLUSTER, DiskWrite(2, [append_frame([])], begins_rewrite=True, ends_rewrite=True))
    assert log.size_bytes() < trash.STEP_BYTES
    assert not files.missing()
    disk.finish()
    log.close()
    assert disk.sizes == [2 * trash.STEP_BYTES, trash.STEP_BYTES, 0]
    assert sorted(files.directory.iterdir()) == list(files.paths().values())


def test_a_segment_that_was_set_aside_keeps_its_content(files: LogFiles, disk: SlowFileSystem) -> None:
    (kept,) = files.set_aside([1]).iterdir()
    files.delete_gradually([1])
    disk.finish()
    assert kept.stat().st_size == SEGMENT_BYTES
    assert len(list(files.directory.iterdir())) == 1


@pytest.mark.usefixtures("disk")
def test_a_nearly_full_disk_gets_its_space_at_once(files: LogFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=SEGMENT_BYTES - 1))
    files.delete_gradually([1])
    assert len(list(files.directory.iterdir())) == 1


@pytest.mark.usefixtures("disk")
def test_the_next_start_deletes_what_is_left(files: LogFiles) -> None:
    files.delete_gradually([1])
    assert len(list(files.directory.iterdir())) == 2
    LogFiles(files.directory.parent).expect_segments()
    assert list(files.directory.iterdir()) == [files.paths()[2]]
