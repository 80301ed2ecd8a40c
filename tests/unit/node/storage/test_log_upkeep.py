"""The log keeps neither the copies of interrupted starts, nor damage that the node has found while it runs."""

import asyncio
import errno
from pathlib import Path

import pytest

from gimmal.node.storage import scrubber, wal
from gimmal.node.storage.files import LogFiles
from gimmal.replication.disk_stream import DiskWrite
from gimmal.wire import segments
from tests.harness.cluster.stored_node import StoredNode, read_log, restore_log
from tests.sim.cluster.disk import NEVER, Killed
from tests.unit.node.storage.test_stored_node import set_large

pytestmark = pytest.mark.slow


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> StoredNode:
    """A node with 100 KB of keys in several segments."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 30_000)
    monkeypatch.setattr(wal, "_WRITE_BYTES", 1_000)
    node = StoredNode()
    for number in range(100):
        node.ask(set_large(number))
    return node


@pytest.mark.parametrize("loses_power", [False, True])
@pytest.mark.parametrize("calls", range(1, 9))
def test_interrupted_starts_do_not_fill_the_disk(node: StoredNode, calls: int, loses_power: bool) -> None:
    digests, size_bytes = node.digests(), node.segments.size_bytes()
    node.segments.damage(1, 0)  # the frames behind a damaged header are copied
    for _ in range(10):
        node.kill(loses_power=loses_power)
        node.segments.calls_left = calls
        with pytest.raises(Killed):
            node.start()
    assert loses_power or node.segments.size_bytes() < 2.1 * size_bytes  # a power loss may take the mark of a copy
    node.segments.calls_left = NEVER
    node.start()
    assert not node.log.is_damaged
    assert node.digests() == digests


def test_the_copy_of_a_complete_start_is_kept(node: StoredNode) -> None:
    digests = node.digests()
    node.kill()
    node.segments.fail()
    node.start()
    node.kill()
    node.segments.calls_left = 0
    with pytest.raises(Killed):
        node.start()
    node.segments.calls_left = NEVER
    node.start()
    assert node.digests() == digests


def test_an_idle_node_writes_a_damaged_log_anew(node: StoredNode) -> None:
    digests, cluster = node.digests(), node.core.control.cluster
    node.segments.damage(1, 10_000)
    assert read_log(node.segments, cluster).is_damaged
    node.core.on_log_damaged()
    node.wait(3.0)
    assert not read_log(node.segments, cluster).is_damaged
    node.kill()
    node.start()
    assert node.digests() == digests


def test_a_scrub_finds_damage_and_ignores_a_write_in_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "SCRUB_EVERY_S", 0.0)
    files = LogFiles(tmp_path)
    log = restore_log(files, b"")
    log.append(bytes(16), DiskWrite(1, [b"frame"]))
    log.close()
    (path,) = files.paths().values()
    path.write_bytes(path.read_bytes() + b"a part of the next one")
    assert asyncio.run(scrubber.find_damage(files.paths())) == (0, "")
    path.write_bytes(path.read_bytes().replace(b"frame", b"flame"))

    def on_damage() -> None:
        raise LookupError

    with pytest.raises(LookupError):
        asyncio.run(scrubber.scrub(tmp_path, on_damage))
    assert b"flame" in (tmp_path / "unreadable-1" / path.name).read_bytes()

    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(Path, "mkdir", refuse)
    with pytest.raises(LookupError):  # the log is repaired also if the segment cannot be kept
        asyncio.run(scrubber.scrub(tmp_path, on_damage))


def test_a_restart_logs_no_warning(node: StoredNode) -> None:
    node.kill()
    node.start()
    assert not [text for _, text in node.core.log_lines() if "refused" in text]
