"""A cleaner of temporary files leaves the directories of an open store and of a running node alone."""

import fcntl
import os

import gimmal
from gimmal.client.local.directory import StoreDirectory, UserLock
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until


def is_skipped(directory):
    """Return whether `systemd-tmpfiles` would skip a directory, which it does unless it can lock it."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def test_an_open_store_is_skipped(tmp_path):
    with gimmal.open(tmp_path, timeout=PATIENCE_S):
        assert is_skipped(tmp_path)
    wait_until(lambda: not is_skipped(tmp_path), "the node has exited")


def test_a_store_is_skipped_while_its_user_has_no_node(tmp_path):
    user = UserLock(StoreDirectory(tmp_path))
    assert is_skipped(tmp_path)
    user.release()
    assert not is_skipped(tmp_path)


def test_the_data_directory_of_a_node_is_skipped(tmp_path):
    with LocalCluster(1, data_dir=tmp_path):
        assert is_skipped(tmp_path / "n1")


def test_a_store_opens_although_another_program_has_locked_its_directory(tmp_path):
    descriptor = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    with gimmal.open(tmp_path, timeout=PATIENCE_S) as db:
        assert db.set("key", 1)
    os.close(descriptor)
