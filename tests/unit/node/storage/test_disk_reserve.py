"""On a full disk, the journal and the log are written with the space of their reserves."""

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from gimmal.node.storage.files import PART_BYTES, RESERVE_BYTES, DiskFull, DiskReserve, LogFiles
from gimmal.node.storage.journal import JournalError, JournalFile
from gimmal.system import calls


class FullDisk:
    """Fails writes unless the reserve has freed enough space. Another program uses `greed` parts of it."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch, name: str = "reserve") -> None:
        self.greed = 0
        self.free_bytes = 0
        self._reserve = directory / name
        self._used_bytes = 0
        self._write = os.write
        patch.setattr(os, "write", self.write)
        patch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_bavail=self.free_bytes, f_frsize=1))

    def write(self, descriptor: int, data: bytes) -> int:
        freed_bytes = RESERVE_BYTES - self._reserve.stat().st_size - self.greed * PART_BYTES
        if not self.free_bytes and self._used_bytes + len(data) > freed_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        self._used_bytes += len(data)
        return self._write(descriptor, data)


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[JournalFile]:
    opened = JournalFile(tmp_path)
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= RESERVE_BYTES, "it occupies space"
    yield opened
    opened.close()


@pytest.mark.parametrize("call", ["append", "replace"])
def test_a_full_disk_does_not_stop_the_journal(
    journal: JournalFile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, call: str
) -> None:
    disk = FullDisk(journal.directory, monkeypatch)
    disk.greed = 2
    for number in range(3):
        getattr(journal, call)(b"%d" % number)
    assert journal.read() == (b"012" if call == "append" else b"2")
    assert "disk full: the journal in" in caplog.text
    assert "3904 KiB left. Free disk space" in caplog.text
    assert (journal.directory / "reserve").stat().st_size == RESERVE_BYTES - 3 * PART_BYTES


def test_the_log_stores_accepted_writes_and_reports_a_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = LogFiles(tmp_path)
    files.create(1, b"0")
    files.append(b"1")
    FullDisk(tmp_path, monkeypatch, "log-reserve")
    files.append(b"2")
    with pytest.raises(DiskFull):
        files.append(bytes(RESERVE_BYTES))
    assert files.space()[0] == 0
    assert files.space()[0] > 0, "without a write, only the system can tell that there is space again"
    files.close()
    assert files.read(1) == b"012"


def test_the_reserve_is_filled_again_when_there_is_space(journal: JournalFile, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FullDisk(journal.directory, monkeypatch)
    journal.append(b"one")
    disk.free_bytes = RESERVE_BYTES
    journal.append(b"two")
    assert (journal.directory / "reserve").stat().st_size < RESERVE_BYTES, "the disk would be full at once"
    disk.free_bytes = 4 * RESERVE_BYTES
    journal.append(b"three")
    assert (journal.directory / "reserve").stat().st_size == RESERVE_BYTES


def test_a_full_disk_without_a_reserve_stops_the_journal(journal: JournalFile, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FullDisk(journal.directory, monkeypatch)
    disk.greed = RESERVE_BYTES // PART_BYTES
    with pytest.raises(JournalError, match="No space left on device"):
        journal.append(b"one")


def test_a_node_starts_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    JournalFile(tmp_path).close()
    (tmp_path / "reserve").write_bytes(bytes(2 * PART_BYTES))
    FullDisk(tmp_path, monkeypatch).greed = RESERVE_BYTES // PART_BYTES - 2
    journal = JournalFile(tmp_path)
    assert "reserved only 128 of 4096 KiB for a full disk. Free disk space" in caplog.text
    journal.replace(b"new")
    assert journal.read() == b"new"
    journal.close()


def allocate_as_zfs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(os, "posix_fallocate", lambda file, start, size: os.ftruncate(file, start + size), raising=False)


def test_a_sparse_reserve_is_filled_or_does_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    allocate_as_zfs(monkeypatch)
    disk, file = FullDisk(tmp_path, monkeypatch), tmp_path / "reserve"
    for size_bytes in (0, RESERVE_BYTES):
        disk.free_bytes = 4 * size_bytes
        with file.open("wb") as sparse:
            sparse.truncate(RESERVE_BYTES)
        with closing(DiskReserve(file, user="the log", consequence="writes wait")) as reserve:
            assert file.stat().st_blocks * 512 >= reserve.size_bytes == size_bytes


def test_a_written_file_is_not_sparse_before_its_blocks_are_counted(tmp_path: Path) -> None:
    (tmp_path / "reserve").write_bytes(os.urandom(PART_BYTES))
    status = SimpleNamespace(st_size=PART_BYTES, st_blocks=1)
    with (tmp_path / "reserve").open("rb") as file, mock.patch.object(os, "fstat", return_value=status):
        assert not calls.is_sparse(file.fileno())


def test_a_claim_beyond_the_limit_for_a_file_counts_only_what_it_occupies(tmp_path: Path) -> None:
    def allocate_one_part(descriptor: int, _: int) -> None:
        calls.allocate(descriptor, PART_BYTES)
        raise OSError(errno.EFBIG, "File too large")

    files, disk = LogFiles(tmp_path), SimpleNamespace(f_bavail=100, f_blocks=200, f_frsize=PART_BYTES)
    with (
        mock.patch("gimmal.node.storage.files.allocate", allocate_one_part),
        mock.patch.object(os, "statvfs", return_value=disk),
    ):
        for size_bytes, parts in ((8 * PART_BYTES, 101), (0, 100)):
            files.claim(size_bytes)
            assert files.space()[0] == parts * PART_BYTES


@pytest.mark.parametrize("fallocate", ["real", "missing", "sparse"])
def test_a_claim_occupies_space_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fallocate: str
) -> None:
    if fallocate == "missing":
        monkeypatch.setattr(calls, "IS_LINUX", False)
    elif fallocate == "sparse":
        allocate_as_zfs(monkeypatch)
    files = LogFiles(tmp_path)
    for size_bytes in (4 * PART_BYTES, 8 * PART_BYTES, 2 * PART_BYTES):
        files.claim(size_bytes)
        file = os.fstat(files._claim.fileno())
        assert file.st_blocks * 512 >= file.st_size == files.claimed_bytes == size_bytes
        assert not list(tmp_path.iterdir())
    files.claim(2**60)
    assert (files.claimed_bytes, files._claim) == (0, None), "a part of the space would only harm the neighbours"
    files.close()


def test_the_journal_lends_only_a_part_of_its_reserve_to_small_writes(journal: JournalFile) -> None:
    files = LogFiles(journal.directory, journal.is_in_place, journal.reserve)
    assert not files.borrow_for(RESERVE_BYTES // 2)
    while files.borrow_for(100):
        pass
    assert 0.75 * RESERVE_BYTES <= (journal.directory / "reserve").stat().st_size < 0.8 * RESERVE_BYTES


def test_a_claim_makes_way_for_a_write_before_the_reserve_is_used(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    files.create(1, b"0")
    files.claim(8 * PART_BYTES)
    with mock.patch.object(files, "_free_bytes", return_value=PART_BYTES):
        files.append(bytes(3 * PART_BYTES))
    assert files.claimed_bytes == 5 * PART_BYTES
    files.claim(0)
    files.close()
