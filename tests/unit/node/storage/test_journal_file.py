"""The journal file: durability when a call returns, and errors."""

import errno
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from gimmal.cluster.raft import Save
from gimmal.errors import ConfigError
from gimmal.node.storage.files import DiskFull, LogFiles
from gimmal.node.storage.journal import JournalError, JournalFile
from tests.harness.systems import DATA_SYNC, count_descriptors, syncs_through_os


@pytest.fixture(autouse=True)
def _replaceable_syncs() -> Iterator[None]:
    with syncs_through_os():
        yield


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[JournalFile]:
    opened = JournalFile(tmp_path / "data")
    yield opened
    opened.close()


def content(journal: JournalFile) -> bytes:
    return (journal.directory / "journal").read_bytes()


# --- content


def test_a_new_directory_is_private_to_its_owner_and_its_journal_is_empty(journal: JournalFile) -> None:
    assert journal.read() == b""
    assert stat.S_IMODE(journal.directory.stat().st_mode) == 0o700
    for file in journal.directory.iterdir():
        assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_appended_records_are_read_again(journal: JournalFile) -> None:
    journal.append(b"one")
    journal.append(b"two")
    assert journal.read() == content(journal) == b"onetwo"


def test_a_replacement_is_read_again_with_the_records_appended_to_it(journal: JournalFile) -> None:
    journal.append(b"old")
    journal.replace(b"new")
    journal.append(b"er")
    assert journal.read() == content(journal) == b"newer"


def test_a_restart_reads_the_journal_and_appends_to_it(tmp_path: Path) -> None:
    for number in range(3):
        journal = JournalFile(tmp_path)
        assert journal.read() == b"012"[:number]
        journal.append(b"%d" % number)
        journal.close()


def test_an_incomplete_replacement_is_ignored_after_a_crash(tmp_path: Path) -> None:
    (tmp_path / "journal").write_bytes(b"old")
    (tmp_path / "journal.new").write_bytes(b"half of the n")
    journal = JournalFile(tmp_path)
    assert journal.read() == b"old"
    journal.replace(b"new")
    journal.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["journal", "lock", "reserve"]


def test_partial_reads_and_writes_are_continued(journal: JournalFile, monkeypatch: pytest.MonkeyPatch) -> None:
    write, pread = os.write, os.pread
    monkeypatch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:3]))
    monkeypatch.setattr(os, "pread", lambda descriptor, size, position: pread(descriptor, min(size, 3), position))
    journal.append(b"0123456789")
    assert journal.read() == b"0123456789"
    journal.replace(b"abcdefgh")
    assert journal.read() == b"abcdefgh"


# --- durability


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the calls that matter for durability, in order."""
    seen: list[str] = []

    def watch(module: Any, name: str) -> None:
        original: Callable[..., Any] = getattr(module, name)

        def recorded(*arguments: Any, **options: Any) -> Any:
            is_directory = name == "fsync" and stat.S_ISDIR(os.fstat(arguments[0]).st_mode)
            seen.append("fsync of the directory" if is_directory else name)
            return original(*arguments, **options)

        monkeypatch.setattr(module, name, recorded)

    for name in {"write", "fsync", DATA_SYNC, "rename"}:
        watch(os, name)
    return seen


def test_files_and_directories_are_synced_in_an_order_that_survives_a_crash(
    journal: JournalFile, calls: list[str]
) -> None:
    journal.save(Save(b"one", replaces=False, confirmation=b"synced"))
    assert calls == ["write", DATA_SYNC, "write"]
    calls.clear()
    journal.replace(b"two")
    assert calls == ["write", "fsync", "rename", "fsync of the directory"]


# --- errors


FAULTS: list[tuple[Any, str, str]] = [
    (os, "write", "append"),
    (os, DATA_SYNC, "append"),
    (os, "write", "replace"),
    (os, "fsync", "replace"),
    (os, "rename", "replace"),
    (os, "pread", "read"),
]


@pytest.mark.parametrize(("module", "fault", "call"), FAULTS)
def test_no_call_succeeds_after_the_first_error(
    journal: JournalFile, monkeypatch: pytest.MonkeyPatch, module: Any, fault: str, call: str
) -> None:
    journal.append(b"kept")
    arguments: dict[str, list[Any]] = {"append": [b"new"], "replace": [b"new"], "read": []}
    attempts = 0

    def fail(*_arguments: Any, **_options: Any) -> None:
        nonlocal attempts
        attempts += 1
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(module, fault, fail)
        with pytest.raises(JournalError, match=r"Input/output error\. The node stops(?s:.*)Check the disk"):
            getattr(journal, call)(*arguments[call])
    for later, given in arguments.items():  # the disk works again, but the journal stays closed
        with pytest.raises(JournalError, match="its content is uncertain after an earlier error"):
            getattr(journal, later)(*given)
    assert attempts == 1
    if call in ("replace", "read"):
        assert content(journal) == b"kept"


def test_a_journal_that_is_truncated_while_it_is_read_is_an_error(
    journal: JournalFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal.append(b"kept")
    monkeypatch.setattr(os, "pread", lambda *_arguments: b"")
    with pytest.raises(JournalError, match="end of file after 0 of 4 bytes"):
        journal.read()


HOLD = """
import sys
from contextlib import closing
from pathlib import Path
from gimmal.node.storage.journal import JournalFile

journal = JournalFile(Path(sys.argv[1]))
print("held", flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_a_directory_is_locked_until_its_process_ends(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == "held\n"
        with pytest.raises(ConfigError, match=rf"in use by another node, process {other.pid}\.(?s:.*)--data-dir"):
            JournalFile(tmp_path)
        other.kill()
        other.wait()
        JournalFile(tmp_path).close()


def test_an_unusable_directory_is_an_error_with_the_reason(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    for directory, reason in ((file, "File exists"), (file / "below", "Not a directory")):
        with pytest.raises(ConfigError, match=f"cannot use the data directory {directory}: {reason}"):
            JournalFile(directory)


def test_a_failed_start_leaves_no_file_open(tmp_path: Path) -> None:
    (tmp_path / "journal").mkdir()
    before = count_descriptors()
    with pytest.raises(ConfigError, match="Is a directory"):
        JournalFile(tmp_path)
    assert count_descriptors() == before


def test_a_journal_knows_that_its_directory_was_moved(tmp_path: Path) -> None:
    with closing(JournalFile(tmp_path / "data")) as journal:
        assert journal.is_in_place()
        (tmp_path / "data").rename(tmp_path / "old")
        assert not journal.is_in_place()
        with closing(JournalFile(tmp_path / "data")):
            assert not journal.is_in_place()


def test_a_node_keeps_its_journal_and_creates_nothing_while_its_directory_is_gone(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with closing(JournalFile(directory)) as journal, closing(LogFiles(directory, journal.is_in_place)) as files:
        journal.append(b"old")
        files.create(1, b"segment")
        directory.rename(tmp_path / "moved")
        with closing(JournalFile(directory)):  # of another node
            journal.replace(b"new")
            with pytest.raises(DiskFull):
                files.create(2, b"segment")
            with pytest.raises(ConfigError, match="in use"):
                journal.put_back()
            assert (directory / "journal").read_bytes() == b""
        journal.put_back()
        files.create(2, b"segment")
        assert ((directory / "journal").read_bytes(), files.missing()) == (b"new", {1})


@pytest.mark.parametrize(
    ("moved", "place", "content"),
    [
        (["data/lock"], "data/journal", b"new vote"),
        (["data"], "data.moved/journal", b"new vote"),
        (["data/lock", "data/journal"], "data/journal.moved", b"old"),
    ],
)
def test_a_journal_with_a_name_is_never_truncated(tmp_path: Path, moved: list[str], place: str, content: bytes) -> None:
    with closing(JournalFile(tmp_path / "data")) as journal, (tmp_path / "data/journal").open("rb") as before:
        journal.append(b"old")
        for name in moved:
            (tmp_path / name).rename(tmp_path / f"{name}.moved")
        journal.replace(b"first")
        journal.replace(b"new")
        journal.append(b" vote")
        assert (before.read(), journal.read(), (tmp_path / place).read_bytes()) == (b"old", b"new vote", content)
