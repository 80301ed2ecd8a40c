"""The alternatives for calls of Linux."""

import errno
import fcntl
import os
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from gimmal.system import calls


@pytest.mark.parametrize(("failure", "is_raised"), [(errno.ENOTSUP, False), (errno.EIO, True)])
def test_fsync_replaces_a_full_sync_only_if_the_file_system_has_none(
    failure: int, is_raised: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: int) -> None:
        raise OSError(failure, os.strerror(failure))

    synced, raised = list[int](), False
    with monkeypatch.context() as patch:
        patch.setattr(calls, "_F_FULLFSYNC", 51)
        patch.setattr(fcntl, "fcntl", fail)
        patch.setattr(os, "fsync", synced.append)
        try:
            calls.sync_file(7)
        except OSError:
            raised = True
    assert (raised, synced) == (is_raised, [] if is_raised else [7])


def test_an_allocated_file_occupies_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "IS_LINUX", False)
    file = tmp_path / "reserve"
    file.write_bytes(b"start")
    with file.open("r+b") as opened:
        calls.allocate(opened.fileno(), 100_000)
        calls.sync_file(opened.fileno())
    assert file.stat().st_size == 100_000 <= file.stat().st_blocks * 512


@pytest.mark.skipif(not calls.IS_LINUX, reason="other systems have no fdatasync")
@pytest.mark.parametrize(("failure", "is_raised"), [(errno.ENOSYS, False), (errno.EIO, True)])
def test_fsync_replaces_fdatasync_only_if_that_is_refused(
    failure: int, is_raised: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = list[int]()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="failed") if is_raised else nullcontext():
        patch.setattr(os, "fdatasync", Mock(side_effect=OSError(failure, "failed")))
        patch.setattr(os, "fsync", synced.append)
        calls.sync_data(7)
    assert synced == ([] if is_raised else [7])


@pytest.mark.skipif(not calls.IS_LINUX, reason="other systems have no fdatasync")
def test_a_write_that_a_file_server_has_refused_does_not_count_as_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NFS reports expired credentials with the error of a sandbox. The next sync succeeds, without the data."""
    real = os.fdatasync

    def fail_once(_descriptor: int) -> None:
        monkeypatch.setattr(os, "fdatasync", real)
        raise OSError(errno.EACCES, "failed")

    monkeypatch.setattr(os, "fdatasync", fail_once)
    with (tmp_path / "segment").open("wb") as file, pytest.raises(OSError, match="failed"):
        calls.sync_data(file.fileno())
